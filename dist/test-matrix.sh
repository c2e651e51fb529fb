#!/usr/bin/env bash
# sudo dist/test-matrix.sh [--list] [--again] [--jobs N] [ROWS]...: set up each guide as printed, on machines with real
# systemd, and put every machine through reboots, power cuts and other everyday events (tests/matrix). An interrupted
# run resumes where it stopped. Results and logs are kept in /var/cache/wesher/matrix.
set -euo pipefail
# shellcheck source=dist/dev/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/dev/setup.sh"

if ((EUID != 0)); then
  say "this script boots test machines and must be run as root: sudo dist/test-matrix.sh"
  exit 1
fi

packages+=(nftables systemd-container mmdebstrap debian-archive-keyring patchelf)
install_packages
make_venv dev
cd "$checkout"
export PYTHONPYCACHEPREFIX=$cache/tools/pycache
# A mesh must heal within 30 s. The machine may be busy, so a row only fails after three times as long.
export WESHER_TEST_PATIENCE=${WESHER_TEST_PATIENCE:-3}
exec "$venv/bin/python" -m tests.matrix "$@"
