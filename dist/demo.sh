#!/usr/bin/env bash
# dist/demo.sh: start a mesh of three nodes in network namespaces, have each ping the others by name, and show a node's
# processes with their privileges. It uses sudo unless you are root, and leaves nothing behind except a few Debian
# packages and /var/cache/wesher/run.
set -euo pipefail
# shellcheck source=dist/dev/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/dev/setup.sh"
if ! become_root; then
  say "this script creates network namespaces, so it needs root or sudo"
  exit 1
fi
install_packages
make_venv run
cd "$checkout"
export WESHER_BIN=$venv/bin/wesher PYTHONDONTWRITEBYTECODE=1
exec "$venv/bin/python" -m tests.lab.demo
