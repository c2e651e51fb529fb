"""Measure the memory that each library takes in the agent, from the start of Python on."""

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tests.tools.bench.node import Program
from tests.tools.bench.table import Result

MIN_SHARE_KB: Final = 100  # smaller ones are left out

SOURCE: Final = """
import gc, json, sys
from importlib.machinery import ExtensionFileLoader, SourceFileLoader, SourcelessFileLoader

def measure():  # resident memory in kB
    with open("/proc/self/smaps_rollup") as file:
        return next(int(line.split()[1]) for line in file if line.startswith("Rss"))

found, inner = {"Python itself": measure()}, [0]

def wrap(loader):
    run = loader.exec_module
    def exec_module(self, module):
        inner.append(0)
        before = measure()
        run(self, module)
        whole = measure() - before
        found[module.__name__] = whole - inner.pop()
        inner[-1] += whole
    loader.exec_module = exec_module

for loader in (ExtensionFileLoader, SourceFileLoader, SourcelessFileLoader):
    wrap(loader)
__import__(sys.argv[1])
print(json.dumps(found))
"""
"""The program that imports a module. While a module imports another one, only the other one is charged. Memory that
several processes share counts for each of them."""


def measure_modules(program: Program) -> Iterator[Result]:
    """Import all that the agent needs for life. Return the memory by library."""
    command = [Path(program.path).with_name("python"), "-I", "-c", SOURCE, "wesher.agent.process"]
    sizes = Counter[str]()
    for module, size in json.loads(subprocess.check_output(command)).items():
        sizes[name_library(module)] += size
    for library, size in sizes.most_common():
        if size >= MIN_SHARE_KB:
            yield Result(f"  agent: {library}, MB", size / 1000)


def name_library(module: str) -> str:
    """Return the name of the library that has the module."""
    top = module.partition(".")[0]
    return "standard library" if top in sys.stdlib_module_names and top != "asyncio" else top
