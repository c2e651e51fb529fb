"""The fixture `machine`."""

from tests.contract.machine import machine

__all__ = ["machine"]
