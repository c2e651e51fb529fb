#!/usr/bin/env bash
# sudo dist/dev/screenshot.sh: regenerate the README's pictures, docs/report.png and docs/screenshot.svg, from real meshes.
set -euo pipefail
if ((EUID != 0)); then
  echo "screenshot.sh: this script creates network namespaces and must be run as root: sudo dist/dev/screenshot.sh" >&2
  exit 1
fi
WESHER_REPORT_PICTURE=docs/report.png "$(dirname "${BASH_SOURCE[0]}")/../test.sh" \
  tests/deploy/test_team_guide.py -k bookworm
# shellcheck source=dist/dev/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/setup.sh"
packages+=(nftables)
install_packages
make_venv run
cd "$checkout"
export WESHER_BIN=$venv/bin/wesher PYTHONDONTWRITEBYTECODE=1 WESHER_TEST_PATIENCE=6
exec "$venv/bin/python" -m tests.tools.screenshot docs/screenshot.svg
