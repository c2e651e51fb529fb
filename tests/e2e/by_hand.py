"""An agent that sends only the requests that a test names.

A test runs the source text of this file in the lab. The arguments are the path of the helper's socket, and `ping`,
`bye` or `nonsense` for each request. The program prints each that has succeeded, and fails after any other.
"""

import asyncio
import socket
import sys

from wesher.agent.helper.client import HelperClient
from wesher.warden.protocol import VERSION


async def main(path: str, *requests: str) -> None:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.connect(path)
    helper = HelperClient(connection, lambda _: None)
    for request in requests:
        if request == "nonsense":
            connection.send(bytes([VERSION, 0]))
        await (helper.bye() if request == "bye" else helper.ping())
        print(request)
    helper.close()


asyncio.run(main(*sys.argv[1:]))
