#!/usr/bin/env bash
# sudo dist/container/base.sh [SUITE]: make the Debian base image localhost/debian:SUITE, if no registry can be reached.
# Then build with --build-arg BASE=localhost/debian:SUITE. The default suite is trixie. The image has the mirrors and
# proxies of this machine's apt, because a build installs packages from them, so don't publish it if a proxy has a
# password. ENGINE=docker uses Docker, and ENGINE="podman --root DIR" another storage.
set -euo pipefail
umask 022

say() { echo "$(basename "$0"): $*" >&2; }
if ((EUID != 0)); then
  say "a root file system has many owners, so run it as root: sudo dist/container/base.sh"
  exit 1
fi
suite=${1:-trixie}
read -ra engine <<<"${ENGINE:-podman}"
for program in mmdebstrap "${engine[0]}"; do
  command -v "$program" >/dev/null || { say "$program is missing; install it: apt install $program"; exit 1; }
done
# shellcheck source=dist/debian.sh
source "$(dirname "${BASH_SOURCE[0]}")/../debian.sh"

options=()
while read -r setting; do options+=(--aptopt="$setting"); done < <(apt_settings)
[[ $(debian_sources "$suite") ]] || apt_get update
say "making a Debian $suite"
# shellcheck disable=SC2016 # $1 is mmdebstrap's
debian_sources "$suite" | mmdebstrap --quiet --mode=root --variant=apt --include=ca-certificates "${options[@]}" \
  --aptopt='APT::Install-Recommends "false"' --dpkgopt=force-unsafe-io \
  --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/doc/*' \
  --dpkgopt='path-exclude=/usr/share/locale/*' --customize-hook='rm -rf "$1"/var/cache/apt/* "$1"/var/lib/apt/lists/*' \
  "$suite" - - | "${engine[@]}" import --change 'CMD ["/bin/sh"]' - "localhost/debian:$suite" >/dev/null
say "made localhost/debian:$suite"
