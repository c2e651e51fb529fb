#!/usr/bin/env bash
# sudo dist/container/base.sh [SUITE]
# Build the Debian base image localhost/debian:SUITE (default: trixie) on a machine that can't reach a registry, for use
# with --build-arg BASE=localhost/debian:SUITE. The image inherits this machine's apt mirrors and proxies, so don't
# publish it if a proxy has a password. Set ENGINE=docker for Docker, or ENGINE="podman --root DIR" for different
# storage.
set -euo pipefail
umask 022

say() { echo "$(basename "$0"): $*" >&2; }
if ((EUID != 0)); then
  say "this script creates files owned by several users and must be run as root: sudo dist/container/base.sh"
  exit 1
fi
suite=${1:-trixie}
read -ra engine <<<"${ENGINE:-podman}"
for program in mmdebstrap "${engine[0]}"; do
  command -v "$program" >/dev/null || { say "$program is not installed; run: apt install $program"; exit 1; }
done
# shellcheck source=dist/dev/debian.sh
source "$(dirname "${BASH_SOURCE[0]}")/../dev/debian.sh"

options=()
while read -r setting; do options+=(--aptopt="$setting"); done < <(apt_settings)
[[ $(debian_sources "$suite") ]] || apt_get update
say "building a Debian $suite image"
# shellcheck disable=SC2016 # $1 is mmdebstrap's
debian_sources "$suite" | mmdebstrap --quiet --mode=root --variant=apt --include=ca-certificates "${options[@]}" \
  --aptopt='APT::Install-Recommends "false"' --dpkgopt=force-unsafe-io \
  --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/doc/*' \
  --dpkgopt='path-exclude=/usr/share/locale/*' --customize-hook='rm -rf "$1"/var/cache/apt/* "$1"/var/lib/apt/lists/*' \
  "$suite" - - | "${engine[@]}" import --change 'CMD ["/bin/sh"]' - "localhost/debian:$suite" >/dev/null
say "built localhost/debian:$suite"
