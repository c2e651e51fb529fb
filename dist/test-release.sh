#!/usr/bin/env bash
# sudo dist/test-release.sh [pytest arguments]: build a release from Debian's newest packages, and run the end-to-end
# and hostile tests against it, to exercise the sandbox with the Python, C library and wireguard-go that users get.
#
# Nothing is installed: the release is overlaid on /opt in a mount namespace that only this run can see.
set -euo pipefail
# shellcheck source=dist/dev/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/dev/setup.sh"

if ((EUID != 0)); then
  say "this script mounts an overlay on /opt and must be run as root: sudo dist/test-release.sh"
  exit 1
fi

packages+=(patchelf debian-archive-keyring)
install_packages
(($#)) || set -- tests/e2e tests/hostile --level smoke --level full --numprocesses $(($(nproc) * 3))

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
"$checkout/dist/build.sh" --output "$work" "$(dpkg --print-architecture)" run >/dev/null
home=$(sed -n '/^home=/ { s///p; q }' "$work"/*.run)
mkdir -p "$work$home"
sed '1,/^#archive$/d' "$work"/*.run | tar -xz -C "$work$home"
ln -s "${home##*/}" "$work/opt/wesher/current"

# shellcheck disable=SC2016 # the inner shell's arguments
WESHER_TEST_RELEASE=$home unshare --mount --propagation private \
  sh -c 'mount -t overlay -o "lowerdir=$0/opt:/opt" overlay /opt && exec "$@"' "$work" "$checkout/dist/test.sh" "$@"
