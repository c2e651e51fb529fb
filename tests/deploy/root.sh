#!/usr/bin/env bash
# root.sh DIRECTORY SUITE: make DIRECTORY/root, a Debian of this suite with systemd and without Python. The packages
# come from this host's mirror, and stay in DIRECTORY/../archives-SUITE.
set -euo pipefail
export LC_ALL=C
umask 022
# shellcheck source=dist/dev/debian.sh
source "$(dirname "${BASH_SOURCE[0]}")/../../dist/dev/debian.sh"
directory=$(cd "$1" && pwd) suite=$2
root=$directory/root
packages=(
  systemd systemd-sysv dbus passwd
  iproute2 iputils-ping procps nftables wireguard-tools # for the tests, gateways and guests
  openssh-client openssh-server sudo                    # for the quick start, and the commands of an owner
  apt rpm
)
[[ $suite != trixie ]] || packages+=(podman crun catatonit) # older versions of podman have no quadlets

make_debian "$suite" "$root" "$directory/../archives-$suite" "$(IFS=, && echo "${packages[*]}")" \
  --dpkgopt='path-include=/usr/share/doc/wesher*'
echo node1 >"$root/etc/hostname"
printf '127.0.0.1 localhost node1\n::1 localhost\n' >"$root/etc/hosts"
: >"$root/etc/fstab"
: >"$root/etc/resolv.conf"
printf '%032d\n' 1 >"$root/etc/machine-id" # without it, systemd would see a first boot
rm "$root"/etc/systemd/system/*.wants/ssh*
for unit in getty.target console-getty.service systemd-{update-utmp,random-seed,pstore,firstboot,resolved}.service \
  {apt-daily,apt-daily-upgrade,dpkg-db-backup,fstrim,e2scrub_all,systemd-tmpfiles-clean}.timer; do
  ln -sf /dev/null "$root/etc/systemd/system/$unit"
done
