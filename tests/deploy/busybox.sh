#!/usr/bin/env bash
# busybox.sh DIRECTORY ARCH [kernel]: make DIRECTORY/root, a system whose only program is Debian's static BusyBox. With
# `kernel`, also make DIRECTORY/vmlinuz, and put the modules for WireGuard and veth into /modules, numbered in the order
# in which they must be loaded. This runs no program of that architecture.
set -euo pipefail
export LC_ALL=C
umask 022
# shellcheck source=dist/dev/debian.sh
source "$(dirname "${BASH_SOURCE[0]}")/../../dist/dev/debian.sh"
cd "$1"

# The first package is empty, and depends on the newest kernel.
kernel="apt-cache depends linux-image-cloud-$2 | sed -n 's/^ *Depends: //p'"
download="apt-get -qq -o APT::Sandbox::User=root download \$($kernel)"
make_debian trixie "$PWD/debian" "$PWD/archives" busybox-static --variant=extract --architectures="$2" \
  ${3:+--extract-hook="cd '$PWD' && export APT_CONFIG=\$MMDEBSTRAP_APT_CONFIG && $download"}

mkdir -p root/{bin,dev,etc/default,opt,proc,run,sys,tmp,usr/bin,var/lib}
cp debian/usr/bin/busybox root/bin
ln -s ../run root/var/run
echo root:x:0:0::/:/bin/sh >root/etc/passwd
echo root:x:0: >root/etc/group
echo 127.0.0.1 localhost >root/etc/hosts

if [[ ${3-} ]]; then
  dpkg-deb --extract linux-image-*.deb debian
  cp debian/boot/vmlinuz-* vmlinuz
  version=$(basename debian/usr/lib/modules/*)
  depmod --basedir debian/usr "$version"
  mkdir root/modules
  modprobe --dirname debian/usr --set-version "$version" --show-depends --all wireguard veth |
    awk '$1 == "insmod" && !seen[$2]++ { print NR + 100, $2 }' |
    while read -r number module; do xzcat --force "$module" >"root/modules/$number.ko"; done
fi
rm -rf debian archives ./*.deb
