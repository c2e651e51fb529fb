#!/usr/bin/env bash
# sudo dist/bench.sh [--against BINARY] [--nebula BINARY] [--nodes 3,10,25,50] [--quick | --only SECTION] [--output DIR]:
# measure the speed, memory and traffic of nodes and of the helper, and NAT traversal, in network namespaces. It writes a
# table, a JSON file and a picture. It fails if a result is above its limit. The machine must be idle. A run takes about
# 50 minutes, with --quick four.
set -euo pipefail
if ((EUID != 0)); then
  echo "bench.sh: it makes network namespaces, so run it as root: sudo dist/bench.sh" >&2
  exit 1
fi
# shellcheck source=dist/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
packages+=(iperf3)
install_packages
make_venv bench
export WESHER_BIN=$venv/bin/wesher PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=$checkout
exec "$venv/bin/python" -P -m tests.tools.bench "$@" # without cd, because the caller's paths can be relative
