#!/usr/bin/env bash
# sudo dist/test-nightly.sh [--seeds N [--first-seed S]]: run the tests marked `nightly`, which are too slow for CI,
# a few tests with the oldest dependencies, dist/test-release.sh and dist/test-kubernetes.sh. The sample of mutants
# changes daily. With --seeds, also run N seeds of each simulator scenario, starting at S. If one step fails, the others
# still run.
#
# It also fails if a release in dist/out is outdated, so keep the latest published .run files there.
set -euo pipefail
# shellcheck source=dist/dev/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/dev/setup.sh"

if [[ ! $* =~ ^(--seeds [0-9]+( --first-seed [0-9]+)?)?$ ]]; then
  say "usage: sudo dist/test-nightly.sh [--seeds N [--first-seed S]]"
  exit 2
fi
if ((EUID != 0)); then
  say "this script boots a virtual machine and must be run as root: sudo dist/test-nightly.sh"
  exit 1
fi

packages+=(systemd-container mmdebstrap debian-archive-keyring patchelf qemu-system-arm cpio kmod) # for arm64
install_packages

status=0
MUTANTS_SEED=${MUTANTS_SEED:-$(date +%F)} "$checkout/dist/test.sh" tests --level nightly --numprocesses "$(nproc)" ||
  status=$?
WESHER_TEST_ENVIRONMENT=lowest "$checkout/dist/test.sh" tests/unit/cli/test_main.py tests/e2e/test_metrics.py \
  -m "not nightly" || status=$?
"$checkout/dist/test-release.sh" || status=$?
"$checkout/dist/test-kubernetes.sh" || status=$?
for file in "$checkout"/dist/out/*.run; do
  [[ ! -e $file ]] || "$checkout/dist/dev/outdated.sh" "$file" || status=$?
done
cd "$checkout"
(($# == 0)) || "$cache/dev/bin/python" -m tests.sim --jobs "$(nproc)" "$@" || status=$?
exit "$status"
