"""Run the agent as `python -I -m wesher.agent`."""

import gc
import sys

gc.disable()  # imports create many long-lived objects, which every collection would scan in vain

# Keep asyncio from importing ssl, which the agent never uses. This saves 4 MB of memory and some startup time.
sys.modules["ssl"] = None  # type: ignore[assignment]

from wesher.agent.process import main  # noqa: E402 - this imports asyncio

gc.freeze()  # later collections skip them too
gc.enable()
main()
