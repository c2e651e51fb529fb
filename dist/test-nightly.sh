#!/usr/bin/env bash
# sudo dist/test-nightly.sh [--seeds N [--first-seed S]]: run the tests that take too long for the CI (dist/test.sh):
# those with the marker `nightly`, the scenarios of the Go wesher on each kind of host, some tests with the oldest
# dependencies, the tests of installations and containers (dist/test-deploy.sh), and the live matrix
# (dist/test-matrix.sh). Each day has another sample of mutants. With --seeds, also run N seeds of each scenario of the
# simulator, from S on. If some tests fail, the others still run.
set -euo pipefail
# shellcheck source=dist/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/setup.sh"

if [[ ! $* =~ ^(--seeds [0-9]+( --first-seed [0-9]+)?)?$ ]]; then
  say "usage: sudo dist/test-nightly.sh [--seeds N [--first-seed S]]"
  exit 2
fi
if ((EUID != 0)); then
  say "it makes a guest, so run it as root: sudo dist/test-nightly.sh"
  exit 1
fi

status=0
MUTANTS_SEED=${MUTANTS_SEED:-$(date +%F)} "$checkout/dist/test.sh" tests -m nightly || status=$?
WESHER_LAB_HOST=each "$checkout/dist/test.sh" tests/e2e/test_scenarios.py || status=$?
WESHER_TEST_ENVIRONMENT=lowest "$checkout/dist/test.sh" tests/unit/cli/test_main.py tests/e2e/test_metrics.py || status=$?
"$checkout/dist/test-deploy.sh" || status=$?
"$checkout/dist/test-matrix.sh" --again || status=$?
cd "$checkout"
(($# == 0)) || "$cache/dev/bin/python" -m tests.sim --jobs "$(nproc)" "$@" || status=$?
exit "$status"
