"""What the agent's process does besides running the agent."""

import asyncio
import gc
import weakref

from wesher.agent.process import schedule_garbage_collection


class Cycle:
    def __init__(self) -> None:
        self.itself = self


def test_long_lived_reference_cycles_keep_being_freed() -> None:
    async def abandon_cycles() -> None:
        schedule_garbage_collection(interval_s=0.01)
        for _ in range(2):
            cycle, freed = Cycle(), asyncio.Event()
            weakref.finalize(cycle, freed.set)
            gc.collect()  # moves it to the oldest generation
            del cycle
            await asyncio.wait_for(freed.wait(), timeout=60)

    asyncio.run(abandon_cycles())
