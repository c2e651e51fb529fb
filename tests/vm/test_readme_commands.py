"""The README's demo and live tests, and the benchmark, on a machine whose kernel has WireGuard. The scripts in dist/
would install packages, and the guest has no network, so this runs what they run."""

import json
import re
import shlex

import pytest

from tests.lab.backends import CHOSEN, KERNEL
from tests.lab.ci import skip_but_in_ci
from tests.vm.guest import CHECKOUT, Guest, find_missing_requirement
from tests.vm.marker import ENVIRONMENT, LONGEST_SILENCE_S, PYTEST, WESHER

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(0)]  # the guest ends when it is silent

LIVE_TIERS = "e2e", "hostile", "contract"


def run_in_guest(command: str) -> str:
    if reason := find_missing_requirement():
        skip_but_in_ci(reason)
    with Guest() as guest:
        result = guest.run(f"{ENVIRONMENT} exec {command}", LONGEST_SILENCE_S)
    print(result.output)
    assert result.status == 0
    return result.output


def test_the_demo_passes_on_the_kernels_wireguard() -> None:
    assert "wireguard-go" not in run_in_guest("python3 -B -m tests.lab.demo")


def test_the_benchmark_chooses_the_kernels_wireguard_and_knows_an_emulator() -> None:
    script = f"""
        mkfifo /tmp/log.txt; cat /tmp/log.txt &  # a silent guest counts as stuck
        python3 -B -m tests.tools.bench --wesher {WESHER} --quick --only throughput,relay,no-udp,events --output /tmp
        wait
        echo ===; cat /tmp/results.json
        echo ===; cat /sys/devices/system/clocksource/*/available_clocksource
    """
    _, results, clocks = run_in_guest(f"env -u {CHOSEN} sh -ec {shlex.quote(script)}").split("===")
    run = json.loads(results)
    assert run["machine"]["wireguard"] == KERNEL
    assert ("emulator" in run["caveat"]) == ("kvm-clock" not in clocks)
    assert {type(row["ours"]) for row in run["results"]} == {float}


def test_the_main_paths_of_the_live_tests_pass_on_the_kernels_wireguard() -> None:
    """The guest is slow to collect tests, and lacks some of their libraries, so it is only given the right files."""
    files = [path for tier in LIVE_TIERS for path in sorted((CHECKOUT / "tests" / tier).glob("test_*.py"))]
    chosen = [str(path.relative_to(CHECKOUT)) for path in files if re.search("mark.(quick|smoke)", path.read_text())]
    assert chosen
    run_in_guest(f"{PYTEST} -m '(quick or smoke) and not (full or nightly)' {shlex.join(chosen)}")
