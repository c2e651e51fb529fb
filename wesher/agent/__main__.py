"""Run the agent as `python -I -m wesher.agent`."""

import sys

# Keep asyncio from importing ssl, which the agent never uses. This saves 4 MB of memory.
sys.modules["ssl"] = None  # type: ignore[assignment]

from wesher.agent.process import main  # noqa: E402 - this imports asyncio

main()
