# shellcheck shell=bash
# Helpers for scripts that bootstrap a Debian system for tests or containers. Callers must `set -euo pipefail`.
#
# make_debian SUITE ROOT ARCHIVES PACKAGES [MMDEBSTRAP-OPTION]...: bootstrap Debian in the directory ROOT, without
# documentation, translations or apt's files. PACKAGES is comma-separated, and downloads are cached in ARCHIVES.

# shellcheck source=dist/dev/apt.sh
source "$(dirname "${BASH_SOURCE[0]}")/apt.sh"

# Print this host's apt mirrors for the release $1. The list is empty until `apt-get update` has run, because apt can't
# yet tell which mirrors are Debian's. `apt_settings` prints apt's settings for proxies, certificates and dates.
debian_sources() {
  local codename
  codename=$(. /etc/os-release && echo "${VERSION_CODENAME-}")
  # shellcheck disable=SC2016 # apt-get's variables
  apt-get indextargets --format 'deb $(REPO_URI) $(CODENAME) $(COMPONENT)' 'Created-By: Packages' 'Origin: Debian' |
    sort -u | grep " $codename" | sed -E "s/^(deb [^ ]+ )$codename/\1$1/"
}
apt_settings() {
  apt-config dump Acquire | grep -E '^Acquire::(http|https|Check-[A-Za-z-]*)(::Proxy|::CaInfo)? ".+";' || true
}

make_debian() {
  local suite=$1 root=$2 archives=$3 packages=$4 options=() setting
  shift 4
  while read -r setting; do options+=(--aptopt="$setting"); done < <(apt_settings)
  mkdir -p "$archives"
  [[ $(debian_sources "$suite") ]] || apt_get update
  # shellcheck disable=SC2016 # $1 is mmdebstrap's
  debian_sources "$suite" | mmdebstrap --quiet --mode=root --variant=essential --include="$packages" "${options[@]}" \
    --aptopt='APT::Install-Recommends "false"' --dpkgopt=force-unsafe-io \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
    --skip=download/empty --skip=essential/unlink \
    --setup-hook='mkdir -p "$1/var/cache/apt/archives"' \
    --setup-hook="sync-in '$archives' /var/cache/apt/archives" \
    --customize-hook="sync-out /var/cache/apt/archives '$archives'" \
    "$@" \
    --customize-hook='rm -rf "$1"/etc/apt/sources.list* "$1"/var/lib/apt/lists/* "$1"/var/cache/apt/*' \
    "$suite" "$root" -
}
