"""The helper's log, which has the formats of wesher/common/output/log.py without loading the logging package."""

from __future__ import annotations

import json
import logging
import os
import time
from unittest import mock

import pytest

from wesher.common.config.options import LOG_FORMATS, LOG_LEVELS
from wesher.common.output import log as shared
from wesher.common.output.journal import JOURNAL, file_identity
from wesher.warden.log import Log


@pytest.mark.parametrize("form", LOG_FORMATS)
@pytest.mark.parametrize("is_journal", [False, True])
@pytest.mark.parametrize("level", ["warning", "error"])
@pytest.mark.parametrize("message", ["repaired: routes, port", "two\nlines \x1b[2J \\ 'a' \"b\" \xe9 \udcff"])
def test_the_helper_writes_the_same_lines_as_the_agent(
    form: str, is_journal: bool, level: str, message: str, capfd: pytest.CaptureFixture[str]
) -> None:
    record = logging.LogRecord("helper", getattr(logging, level.upper()), __file__, 1, message, (), None)
    record.created = 1_769_860_800.0078
    environment = {JOURNAL: file_identity(2) if is_journal else "0:0", "TZ": "XST-5"}
    try:
        with mock.patch.dict(os.environ, environment), mock.patch.object(time, "time", return_value=record.created):
            time.tzset()
            shared.StandardError(form).emit(record)
            getattr(Log(is_json=form == "json", is_journal=is_journal), level)(message)
    finally:
        time.tzset()
    agents, helpers = capfd.readouterr().err.splitlines()
    assert helpers == agents


@pytest.mark.parametrize("level", LOG_LEVELS)
def test_only_the_level_error_hides_warnings(level: str, capfd: pytest.CaptureFixture[str]) -> None:
    Log(level).warning("first")
    Log(level).error("second")
    messages = [line.split()[-1] for line in capfd.readouterr().err.splitlines()]
    assert messages == (["second"] if level == "error" else ["first", "second"])


def test_a_line_that_does_not_fit_into_the_pipe_is_dropped() -> None:
    with mock.patch.object(os, "write", side_effect=BlockingIOError) as write:
        Log().error("lost")
    write.assert_called_once()


@pytest.mark.covers("T-34")
def test_an_error_begins_a_new_line_if_other_processes_use_the_same_pipe(capfd: pytest.CaptureFixture[str]) -> None:
    """A hostile agent may have written half a line into the pipe. The error must not become a part of it."""
    os.write(2, b'{"half')
    Log(is_json=True, is_shared=True).error("violation")
    half, line = capfd.readouterr().err.splitlines()
    assert (half, json.loads(line)["message"]) == ('{"half', "violation")
