#!/usr/bin/env bash
# debian.sh machine DIRECTORY: make DIRECTORY/root, a Debian 13 with containerd and Docker Engine.
# debian.sh image DIRECTORY: make DIRECTORY/image.tar, which takes the place of Docker Hub's debian:13-slim.
# shellcheck disable=SC2016 # $1 in the hooks is mmdebstrap's
set -euo pipefail
export LC_ALL=C
umask 022
# shellcheck source=dist/dev/debian.sh
source "$(dirname "${BASH_SOURCE[0]}")/../../dist/dev/debian.sh"

case $1 in
  machine)
    packages=containerd,runc,containernetworking-plugins,docker.io,docker-cli,docker-buildx,docker-registry,catatonit
    packages+=,mount,passwd,iproute2,iptables,nftables,conntrack,procps,iputils-ping,busybox-static,openssl
    make_debian trixie "$2/root" "$2/../archives-engines" "$packages"
    ;;
  image)
    # The lab has no Internet, so the image brings along the packages that the Containerfile installs.
    [[ $(debian_sources trixie) ]] || apt_get update
    debian_sources trixie | mmdebstrap --quiet --mode=root --variant=apt --skip=cleanup/apt/lists,cleanup/apt/cache \
      --aptopt="$(apt_settings) Acquire::Retries \"0\";" --dpkgopt=force-unsafe-io \
      --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
      --customize-hook='APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get -qq --download-only --no-install-recommends \
        install ca-certificates passwd patch patchelf python3-venv xz-utils' \
      --customize-hook='printf "#!/bin/sh\n[ \"\$2\" = update ] || exec /usr/bin/apt-get \"\$@\"\n" |
        install /dev/stdin "$1/usr/local/bin/apt-get"' \
      trixie "$2/image.tar" -
    ;;
esac
