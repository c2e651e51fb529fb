"""Which examples Hypothesis draws.

They are the same in every run, so that a change can only fail because of its own faults. The nightly run looks for new
ones, with `--hypothesis-profile exploring`.
"""

from __future__ import annotations

from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

# A busy machine must not fail a test. The parent is named because, with CI=true, Hypothesis starts from another one.
settings.register_profile(
    "exploring",
    settings.get_profile("default"),
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
)
settings.register_profile("repeatable", settings.get_profile("exploring"), derandomize=True, database=None)
settings.load_profile("repeatable")


def pytest_sessionstart() -> None:
    """Even with a fixed seed, Hypothesis mixes in constants from whichever of our modules are loaded, which depends on
    the tests that the worker ran before. It has no setting for that."""
    if settings.default is settings.get_profile("repeatable"):
        providers.is_local_module_file = lambda _: False
