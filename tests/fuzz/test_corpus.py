"""All inputs that the fuzzer has found are tested again, without a fuzzer."""

import importlib
from pathlib import Path

import pytest

from security.fuzz.targets import TARGETS
from wesher.warden import protocol

CORPUS = Path(__file__).parents[2] / "security" / "fuzz" / "corpus"


@pytest.mark.covers("T-55")
@pytest.mark.parametrize("target", TARGETS)
def test_each_input_of_the_corpus_passes_the_check_of_its_target(target):
    """The empty input is tested too, because libFuzzer always begins with it."""
    check = importlib.import_module(TARGETS[target]).check
    inputs = sorted((CORPUS / target).iterdir())
    assert inputs
    check(b"")
    for path in inputs:
        try:
            check(path.read_bytes())
        except Exception as error:
            error.add_note(f"replay: python -m security.fuzz {target} {path}")
            raise


@pytest.mark.quick
def test_the_helper_corpus_has_the_current_protocol_version():
    """After a version change, each old input would be refused at its first byte, and would test nothing else."""
    first_bytes = [path.read_bytes()[:1] for path in (CORPUS / "helper_protocol").iterdir()]
    assert first_bytes.count(bytes([protocol.VERSION])) > len(first_bytes) / 2
