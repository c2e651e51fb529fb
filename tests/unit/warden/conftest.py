"""Fixtures for the tests of the helper. A server ends with its test."""

from collections.abc import Iterator

import pytest

from tests.unit.warden.server_in_thread import Serving, Start


@pytest.fixture
def start() -> Iterator[Start]:
    """Yield a function that starts a server. All servers are closed after the test."""
    started: list[Serving] = []

    def begin(*args: float, **options: object) -> Serving:
        serving = Serving(*args, **options)  # type: ignore[arg-type]
        started.append(serving)
        return serving.start()

    yield begin
    for serving in started:
        serving.close()
