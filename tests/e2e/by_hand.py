"""An agent that sends only the requests that a test names.

A test runs the source text of this file in the lab. The arguments are the path of the helper's socket, and `hello` or
`bye` for each request. The program prints each request that has succeeded. After any other, the exit status is 1.
"""

import asyncio
import socket
import sys

from wesher.agent.tunnels.helper_client import HelperClient


async def main(path: str, *requests: str) -> None:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.connect(path)
    helper = HelperClient(connection, lambda _: None)
    for request in requests:
        await getattr(helper, request)()
        print(request)
    helper.close()


asyncio.run(main(*sys.argv[1:]))
