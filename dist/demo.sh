#!/usr/bin/env bash
# sudo dist/demo.sh: start a mesh of three nodes in network namespaces, and have each ping the others by name. It
# leaves nothing behind except a few Debian packages and /var/cache/wesher/run.
set -euo pipefail
if ((EUID != 0)); then
  echo "demo.sh: this script creates network namespaces and must be run as root: sudo dist/demo.sh" >&2
  exit 1
fi
# shellcheck source=dist/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
install_packages
make_venv run
cd "$checkout"
export WESHER_BIN=$venv/bin/wesher PYTHONDONTWRITEBYTECODE=1
exec "$venv/bin/python" -m tests.lab.demo
