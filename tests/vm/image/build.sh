#!/usr/bin/env bash
# build.sh DIRECTORY [selinux]: build a guest in DIRECTORY, as three files: vmlinuz, initrd.img and root.img.
#
# The guest is a Debian of the same release as this host, from the same sources. It has systemd and the kernel's
# WireGuard. If DIRECTORY/site-packages exists, it becomes a part of the guest. DIRECTORY/../archives keeps the packages.
# With `selinux`, the guest also has Debian's policy, and its files have labels.
# The script needs root, and Debian bookworm on amd64.
#
# Debian's "cloud" kernel starts fastest, needs no firmware, and has all that a mesh needs. Its driver for virtio disks
# is a module, so the guest needs an initrd. The kernel's package is only unpacked, because its scripts are not needed.
set -euo pipefail
export LC_ALL=C
umask 022
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=dist/dev/debian.sh
source "$here/../../../dist/dev/debian.sh"
directory=$(cd "$1" && pwd)
variant=${2-}
archives=$directory/../archives
root=$directory/root
suite=bookworm
packages=(
  systemd systemd-sysv kmod busybox-static         # start the guest
  udev                                             # needed by systemd-networkd
  dbus                                             # connects `wesher check --unit` to systemd
  iproute2 iputils-ping procps wireguard-tools     # used by tests
  sudo                                             # without it, wesher words its fixes differently
  openssh-client iptables strace                   # used by the live tests of dist/test.sh
  iperf3                                           # used by the benchmark
  nftables                                         # makes routers
  wireguard-go python3 python3-prctl               # needed by wesher
  libseccomp2                                      # loaded by pyseccomp
  podman crun                                      # run containers from the guest's root file system
)
[[ $variant != selinux ]] || packages+=(selinux-policy-default)

# This package is empty, and depends on the newest kernel.
download_kernel="apt-get -qq download \$(apt-cache depends linux-image-cloud-amd64 | sed -n 's/^ *Depends: //p')"

add_kernel() {
  local unpacked=$directory/kernel
  dpkg-deb -x "$directory"/linux-image-*.deb "$unpacked"
  version=$(basename "$unpacked"/lib/modules/*)
  cp "$unpacked/boot/vmlinuz-$version" "$directory/vmlinuz"
  mkdir -p "$root/usr/lib/modules"
  mv "$unpacked/lib/modules/$version" "$root/usr/lib/modules/"
  depmod -b "$root" "$version"
  rm -rf "$unpacked" "$directory"/linux-image-*.deb
}

# Disable all units that tests do not need, because each of them takes time in an emulated machine.
configure() {
  local unit
  echo guest >"$root/etc/hostname"
  printf '127.0.0.1 localhost guest\n::1 localhost\n' >"$root/etc/hosts"
  : >"$root/etc/fstab"
  : >"$root/etc/resolv.conf"
  printf '%032d\n' 1 >"$root/etc/machine-id" # otherwise systemd prepares a first start
  for unit in getty.target systemd-{update-utmp,random-seed,pstore,remount-fs,journal-flush,binfmt,firstboot}.service \
    systemd-{hwdb-update,update-done,machine-id-commit,modules-load,sysusers,tmpfiles-setup-dev}.service \
    {apt-daily,apt-daily-upgrade,dpkg-db-backup,fstrim,e2scrub_all,systemd-tmpfiles-clean}.timer \
    systemd-udev{d,-trigger,-settle}.service systemd-udevd-{control,kernel}.socket \
    {e2scrub_reap,ldconfig,kmod-static-nodes,modprobe@}.service dev-hugepages.mount \
    sys-kernel-{debug,tracing}.mount proc-sys-fs-binfmt_misc.automount systemd-ask-password-{console,wall}.path; do
    ln -sf /dev/null "$root/etc/systemd/system/$unit"
  done
  mkdir -p "$root/etc/systemd/journald.conf.d"
  printf '[Journal]\nStorage=volatile\nReadKMsg=no\nAudit=no\n' >"$root/etc/systemd/journald.conf.d/guest.conf"
  install -m 644 "$here/job.service" "$root/etc/systemd/system/job.service"
  install -m 755 "$here/job" "$root/usr/local/sbin/job"
}

# Each job brings the checkout. The .pth file makes it importable for `python -I`, with which wesher starts processes.
add_python() {
  local site
  site=$(echo "$root"/usr/local/lib/python3.*)/dist-packages
  mkdir -p "$site"
  [[ ! -d $directory/site-packages ]] || cp -a "$directory/site-packages/." "$site"
  rm -rf "$directory/site-packages"
  echo /srv/job/checkout >"$site/checkout.pth"
  printf '#!/usr/bin/python3 -I\nfrom wesher.cli.main import main\nmain()\n' >"$root/usr/local/bin/wesher"
  printf '#!/usr/bin/python3 -I\nfrom wesher.launcher.helper_service import main\nmain()\n' \
    >"$root/usr/local/bin/wesher-privhelper"
  chmod 755 "$root"/usr/local/bin/wesher*
  ln -s /usr/bin/python3 "$root/usr/local/bin/python" # next to wesher, as in a virtual environment
}

# Debian's policy lets systemd write any file. Fedora's keeps it from writing /etc/hosts, and so does this constraint.
add_selinux() {
  echo '(constrain (file (write)) (or (neq t1 init_t) (neq t2 net_conf_t)))' >"$root/root/like-fedora.cil"
  chroot "$root" semodule --noreload --install /root/like-fedora.cil
  sed -i 's/^SELINUX=.*/SELINUX=enforcing/' "$root/etc/selinux/config"
  unshare --root="$root" --mount-proc setfiles -F -e /proc /etc/selinux/default/contexts/files/file_contexts /
}

make_images() {
  local modules=$root/usr/lib/modules/$version/kernel/drivers initrd=$directory/initrd size
  mkdir -p "$initrd"/{bin,dev,modules,root}
  cp "$root/bin/busybox" "$initrd/bin/"
  cp "$modules"/virtio/virtio{,_ring,_pci_legacy_dev,_pci_modern_dev,_pci}.ko "$modules/block/virtio_blk.ko" \
    "$initrd/modules/"
  install -m 755 "$here/init" "$initrd/init"
  (cd "$initrd" && find . | cpio -o -H newc -R 0:0 --quiet) >"$directory/initrd.img"
  size=$(($(du -sm "$root" | cut -f1) * 12 / 10 + 200))
  truncate -s "${size}M" "$directory/root.img"
  mkfs.ext4 -q -F -O ^has_journal,^metadata_csum -E lazy_itable_init=1 -m 0 -d "$root" "$directory/root.img"
  rm -rf "$initrd" "$root"
}

make_debian "$suite" "$root" "$archives" "$(IFS=, && echo "${packages[*]}")" \
  --dpkgopt='path-exclude=/usr/share/man/*' \
  --customize-hook="cd '$directory' && export APT_CONFIG=\$MMDEBSTRAP_APT_CONFIG && $download_kernel"
add_kernel
configure
add_python
[[ $variant != selinux ]] || add_selinux
make_images
