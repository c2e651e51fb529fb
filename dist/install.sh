#!/usr/bin/env bash
# sudo dist/install.sh [--prefix P] [--take-over]: install this checkout or release on Debian 12 or 13, and
# restart the services that run. A second run changes nothing, or repairs what an interrupted run has left.
#
#   PREFIX/lib/wesher/VERSION    the files of a version, which never change (dist/tree.sh)
#   PREFIX/lib/wesher/current    a link to the installed version, replaced in one step after everything else
#   PREFIX/bin/wesher, -privhelper    links to the programs in `current`
#   units, manual pages, completions  copies of the files in the version's directory `outside`
#
# --take-over   replace an installed Go wesher, and continue as a member of its mesh (dist/take-over.sh)
set -euo pipefail
# shellcheck source=dist/tree.sh
source "$(dirname "${BASH_SOURCE[0]}")/tree.sh"
# shellcheck source=dist/services.sh
source "$checkout/dist/services.sh"
export LC_ALL=C.UTF-8

prefix=/usr/local take_over='' changed=''

read_arguments() {
  while (($#)); do
    case $1 in
      --prefix=*) prefix=${1#*=} ;;
      --prefix) prefix=${2-} && shift ;;
      --take-over) take_over=yes ;;
      *) fail "usage: sudo $0 [--prefix P] [--take-over]" ;;
    esac
    shift || break
  done
  [[ $prefix == /* ]] || fail "--prefix '$prefix' is not absolute; give the whole path"
  prefix=$(realpath -m "$prefix")
  [[ $prefix =~ ^/[A-Za-z0-9/._+-]*[A-Za-z0-9]$ ]] ||
    fail "--prefix $prefix has characters that unit files or scripts do not take; give one of letters, digits and ._+-"
  [[ ! $prefix =~ ^/(home|root|run|tmp|var/tmp)(/|$) ]] ||
    fail "--prefix $prefix is where the services are not let (ProtectHome=, PrivateTmp=); give another, as /opt/wesher"
}

# --- checks before anything is changed

check_host() {
  local other package
  ((EUID == 0)) || fail "it installs for the whole machine, so run it as root: sudo $0"
  command -v dpkg-query systemctl >/dev/null ||
    fail "it needs Debian with systemd, which this is not; start it by hand (docs/install.md) or in containers (docs/containers.md)"
  if [[ -x $python ]] && ! "$python" -I -c 'import sys; sys.exit(sys.version_info < (3, 11))'; then
    fail "$("$python" -V) is too old; wesher needs 3.11, which Debian 12 has"
  fi
  package=$(dpkg-query -W -f='${db:Status-Status}' wesher 2>/dev/null || true)
  [[ $package != installed ]] || fail "the Debian package wesher is installed, and would be in the way: apt-get remove wesher"
  # an installation with another prefix has a unit that names it
  other=$(sed -n 's/^ExecStart=\(\/.*\)\/bin\/wesher-privhelper$/\1/p' \
    {/usr/local,/usr}/lib/systemd/system/wesher-privhelper.service 2>/dev/null | grep -vxF "$prefix" | head -n 1 || true)
  [[ -z $other ]] || fail "wesher is installed under $other already: give --prefix $other, or remove that first:" \
    "sudo $other/lib/wesher/current/uninstall.sh"
  if [[ $take_over ]]; then "$checkout/dist/take-over.sh" --check; else check_for_go; fi
  check_wireguard
}

# If the kernel has no WireGuard, install wireguard-go. But a kernel that Debian has removed since the boot, with all its
# modules, also has no TUN device for it.
check_wireguard() {
  ! has_wireguard || return 0
  if [[ $(uname -v) == *Debian* && ! -d /lib/modules/$(uname -r) ]] && ! systemd-detect-virt --quiet --container; then
    fail "the running kernel has been removed by an upgrade, with its module for WireGuard: reboot, and run this again"
  fi
  command -v wireguard-go >/dev/null || run_packages+=(wireguard-go)
}

check_for_go() {
  local found
  found=$("$checkout/dist/take-over.sh" --list | paste -sd ' ')
  [[ -z $found ]] || fail "another wesher is installed ($found), and would be started instead of this one: run this again" \
    "with --take-over, which moves it aside and has its mesh go on (uninstall.sh puts it back)"
}

# for wesher join, why, ping, approve and revoke; for wesher gateway and guest
command_packages=(dbus iputils-ping openssh-client nftables wireguard-tools)
install_packages() {
  local missing output reason
  mapfile -t missing < <(missing_packages "${build_packages[@]}" "${run_packages[@]}" "${command_packages[@]}" | sort -u)
  ((${#missing[@]})) || return 0
  say "installing ${missing[*]}"
  if ! output=$(apt_get update && apt_get install -y --no-install-recommends "${missing[@]}"); then
    reason=$(grep -m 1 '^E:' <<<"$output" || tail -n 1 <<<"$output")
    fail "cannot install Debian packages (${missing[*]}): ${reason#E: }; install them and run this again"
  fi
}

# --- files

# Make a directory for unfinished files. If this run is interrupted, the next one removes it.
begin() {
  lib=$prefix/lib/wesher work=$prefix/lib/wesher/.new
  make_directory "$lib"
  setpriv --reuid=65534 --regid=65534 --clear-groups test -x "$lib" ||
    fail "$lib is closed to wesher's users: chmod a+x what is above it, or give another --prefix"
  lock "$lib"
  rm -rf "$work"
  mkdir "$work"
  trap 'rm -rf "$work"' EXIT
}

# Make the directory $1 and its parents. Note which ones are new, so that uninstall.sh removes them.
make_directory() {
  local directory=$1 new=()
  while [[ ! -d $directory ]]; do
    new=("$directory" "${new[@]}")
    directory=$(dirname "$directory")
  done
  ((${#new[@]})) || return 0
  mkdir -p "$1" || fail "cannot make $1; give another --prefix"
  printf '%s\n' "${new[@]}" >>"$lib/directories"
}

# Set $tree to the directory for these sources, and make it if necessary. If there is one of the same version from other
# sources, processes may use it. So the name of the new one also has a part of the sources' fingerprint.
have_tree() {
  local wanted version
  wanted=$(fingerprint "$prefix") version=$(version_of_sources)
  for tree in "$lib/$version" "$lib/$version+${wanted:0:8}"; do
    [[ ! -d $tree || $(cat "$tree/complete" 2>/dev/null || true) == "$wanted" ]] && break
  done
  if [[ -d $tree ]]; then
    return 0
  fi
  say "making $tree"
  make_tree "$work/tree" "$tree" "$prefix"
  "$work/tree/bin/python" -IB -c 'from wesher.cli.main import main; main()' --version >/dev/null ||
    fail "what has been built does not run; nothing has been changed"
  chown -R 0:0 "$work/tree"
  mv "$work/tree" "$tree"
}

# Copy units, manual pages and the like to their places. Remove those that only an older version had.
put_outside() {
  local base=$prefix/lib file
  # systemd looks for units only in these two prefixes
  [[ $prefix == /usr || $prefix == /usr/local ]] || base=/usr/local/lib
  while read -r file; do
    case $file in
      lib/*) put "$tree/outside/$file" "$base/${file#lib/}" ;;
      share/*) put "$tree/outside/$file" "$prefix/$file" ;;
    esac
  done < <(cd "$tree/outside" && find . -type f -printf '%P\n' | sort) >"$work/files"
  if [[ -e $lib/files ]]; then
    sort "$work/files" | comm -13 - <(sort "$lib/files") | while read -r file; do rm -f "$file"; done
  fi
  mv "$work/files" "$lib/files"
  # if the file exists, an administrator or a Go wesher may need it, so keep it
  [[ -e /etc/default/wesher ]] || put "$tree/outside/default" /etc/default/wesher >/dev/null
}
put() {
  make_directory "$(dirname "$2")"
  echo "$2"
  if ! cmp -s "$1" "$2" || [[ -L $2 ]]; then
    cp -p "$1" "$2.new" && mv -f "$2.new" "$2"
    changed=yes
  fi
}

# Make the link $2 to $1. To replace an old link in one step, rename the new one.
link() {
  [[ $(readlink "$2" 2>/dev/null || true) != "$1" ]] || return 0
  ln -sfn "$1" "$2.new" && mv -fT "$2.new" "$2"
  changed=yes
}

switch() {
  local name
  systemd-sysusers "$(places_of sysusers.d/wesher.conf)" || fail "cannot make the users wesher and wesher-priv; see above"
  ! has_systemd || systemd-tmpfiles --create "$(places_of tmpfiles.d/wesher.conf)"
  make_directory "$prefix/bin"
  for name in wesher wesher-privhelper; do link "../lib/wesher/current/bin/$name" "$prefix/bin/$name"; done
  link "$(basename "$tree")" "$lib/current"
}
places_of() { grep -m 1 "/$1\$" "$lib/files"; }

# Remove other versions, except those that a process uses. A running helper can be older than the installed version.
remove_old_versions() {
  local old
  for old in "$lib"/*/; do
    old=${old%/}
    [[ ! -L $old && $old != "$tree" ]] || continue
    if grep -qsF "$old/" /proc/[0-9]*/{maps,cmdline}; then
      say "$old stays as long as something runs from it; the next install.sh removes it"
    else
      rm -rf "$old"
    fi
  done
}

# --- services

say_what_next() {
  local program=wesher
  [[ $(command -v wesher) -ef $prefix/bin/wesher ]] || program=$prefix/bin/wesher
  if ! has_systemd || [[ $(active wesher{,-privhelper}.service 'wesher*@*.service') ]]; then
    return
  fi
  cat <<TEXT
Next, on the first node of a mesh:   sudo systemctl enable --now wesher && sudo $program invite
On every other one:                  sudo $program join
This asks for the token that the first one has printed.
TEXT
}

main() {
  local status=0
  read_arguments "$@"
  check_host
  begin
  install_packages
  have_tree
  [[ ! $take_over ]] || "$tree/take-over.sh" --aside
  put_outside
  # if this run is interrupted before the services restart, this file stays, and the next run restarts them
  [[ ! -e $lib/pending ]] || changed=yes
  : >"$lib/pending"
  switch
  if [[ $changed ]]; then
    say "$("$prefix/bin/wesher" --version) is installed under $prefix"
    follow_installed || status=1
  else
    say "$("$prefix/bin/wesher" --version) is installed under $prefix already"
  fi
  rm "$lib/pending"
  remove_old_versions
  use_wireguard_go "enable $([[ $take_over ]] || echo --now)"
  [[ ! $take_over ]] || "$tree/take-over.sh" || status=1
  say_what_next
  exit "$status"
}
main "$@"
