#!/usr/bin/env bash
# sudo dist/bench.sh [--against COMMIT|BINARY] [--only NAME,...] [--quick] [OPTION]...; see --help
# Build a release, and benchmark its nodes and helper (speed, memory, traffic, NAT traversal and everyday events) in
# network namespaces, in turn with a reference, Nebula and Tailscale. It only installs a release in its own machines. It writes a table, a
# JSON file and charts, and fails if a measurement goes wrong or a result exceeds its limit.
# Run it on an idle machine; everything takes about an hour per program.
set -euo pipefail
if ((EUID != 0)); then
  echo "bench.sh: this script creates network namespaces and must be run as root: sudo dist/bench.sh" >&2
  exit 1
fi
# shellcheck source=dist/dev/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/dev/setup.sh"
packages+=(iperf3 nftables iptables openssl time git patch patchelf debian-archive-keyring)
packages+=(systemd-container mmdebstrap) # for the machines of `team`
install_packages
make_venv bench
export PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=$checkout
exec "$venv/bin/python" -P -m tests.tools.bench "$@" # no cd, because the caller's paths may be relative
