"""A hijacked agent. Its first instruction in the sandbox is already the attacker's.

It runs instead of `wesher.agent`. The real launcher starts it, and the real function restricts it. It gets its orders
as lines of JSON from a named pipe in its state directory, and answers through another pipe. Both are opened before the
sandbox is entered, so they are only two more descriptors, and prove nothing about the sandbox.

    {"attempt": NAME, "worker": BOOL}       try an action of `attempted_actions.py`, in the main thread or in the worker
    {"send": HEX}                           send to the helper; the answer is null, or the name of an error
    {"receive": SECONDS}                    receive from the helper; the answer is hex ("" for EOF), or an error's name
    {"close": null}                         close the connection to the helper
"""

from __future__ import annotations

import asyncio
import errno
import json
import socket
import traceback
from typing import Any, NoReturn

from wesher.agent import process as agent

from . import attempted_actions  # copied into the same package

STATE = "/var/lib/wesher"
MAX_MESSAGE = 1 << 20

orders, answers = open(f"{STATE}/orders"), open(f"{STATE}/answers", "w")  # noqa: SIM115 - open until the process ends


def run_orders(connection: socket.socket, on_event: object) -> NoReturn:
    """Run all orders. This replaces the first step of the agent in its sandbox, which makes the client of the
    helper."""
    worker = asyncio.get_running_loop()._default_executor  # type: ignore[attr-defined]
    for line in orders:
        order = json.loads(line)
        answer = (
            worker.submit(run_order, order, connection).result()
            if order.get("worker")
            else run_order(order, connection)
        )
        print(json.dumps(answer), file=answers, flush=True)
    raise SystemExit(1)


def run_order(order: dict[str, Any], connection: socket.socket) -> str | None:
    """Run one order."""
    try:
        if "attempt" in order:
            return attempted_actions.ATTEMPTS[order["attempt"]].make()
        if "send" in order:
            connection.send(bytes.fromhex(order["send"]))
        elif "receive" in order:
            connection.settimeout(order["receive"])
            return connection.recv(MAX_MESSAGE).hex()
        else:
            connection.close()
    except OSError as error:
        return errno.errorcode.get(error.errno or 0, str(error))
    except BaseException:
        return traceback.format_exc()
    return None


if __name__ == "__main__":
    agent.HelperClient = run_orders  # type: ignore[assignment,misc]
    agent.main()
