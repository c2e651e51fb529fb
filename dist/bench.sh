#!/usr/bin/env bash
# sudo dist/bench.sh [--against BINARY] [--nebula BINARY] [--nodes 3,10,25,50] [--quick | --only SECTION] [--output DIR]
# Benchmark the nodes and the helper (speed, memory, traffic and NAT traversal) in network namespaces. It writes a
# table, a JSON file and a chart, and fails if any result exceeds its limit. Run it on an idle machine; it takes about
# 50 minutes, or four with --quick.
set -euo pipefail
if ((EUID != 0)); then
  echo "bench.sh: this script creates network namespaces and must be run as root: sudo dist/bench.sh" >&2
  exit 1
fi
# shellcheck source=dist/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
packages+=(iperf3)
install_packages
make_venv bench
export WESHER_BIN=$venv/bin/wesher PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=$checkout
exec "$venv/bin/python" -P -m tests.tools.bench "$@" # no cd, because the caller's paths may be relative
