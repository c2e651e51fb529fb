#!/usr/bin/env bash
# take-over.sh: replace an installed Go wesher, and continue as a member of its mesh. `--back` restores the Go wesher,
# and `--list` prints its files. The installer also uses `--check`, which finds obstacles, and `--aside`, which only
# renames the files.
#
# Both programs have the same options, variables (/etc/default/wesher), state file, hosts lines, interface and protocol.
# So nothing must be converted. But the Go wesher's unit has the same name, and its program may be found first in PATH.
# So both files get a suffix, which `--back` removes. If the Go wesher was running or enabled, wesher will be, too. A
# note has this state before anything changes. After an interruption, run the same command again, or `--back`.
set -euo pipefail
export LC_ALL=C.UTF-8
umask 022
trap '' HUP PIPE # stopping either wesher ends a login through the mesh
suffix=.before-take-over
units=({/etc,/usr/local/lib,/usr/lib}/systemd/system/wesher.service)
drop_ins=${units[0]}.d
go_files=("${units[@]}" /usr/local/{s,}bin/wesher /usr/{s,}bin/wesher)
note=${units[0]}.take-over # a file with the output of `turned`
defaults=/etc/default/wesher

say() { echo "wesher: $*" >&2 || true; }
fail() {
  say "error: $*"
  exit 1
}

# Return whether the file $1 exists, and belongs neither to this wesher nor to a package. A masked unit does not
# count. A unit with --helper-socket is a copy of ours, which `systemctl edit --full` has made.
is_foreign() {
  [[ -e $1 || -L $1 ]] || return 1
  [[ ! -L ${1%/*} ]] || return 1 # Fedora and Arch link sbin to bin, and the file must not be listed twice
  [[ $1 != *.service ]] || ! grep -qs -e --helper-socket "$1" || return 1
  [[ ! -L $1 || $(readlink "$1") != /opt/wesher/current/* && $(readlink "$1") != /dev/null ]] || return 1
  # older packages have files in /lib, which is now /usr/lib
  ! { dpkg-query --search "$1" || dpkg-query --search "${1#/usr}" || rpm --query --file "$1"; } >/dev/null 2>&1
}
has_foreign_unit() {
  local file
  for file in "${units[@]}"; do
    ! is_foreign "$file" || return 0
  done
  return 1
}
# Print the files of the Go wesher. Drop-ins belong to it only if the unit does.
foreign() {
  local file
  if has_foreign_unit && [[ -e $drop_ins ]]; then echo "$drop_ins"; fi
  for file in "${go_files[@]}"; do
    ! is_foreign "$file" || echo "$file"
  done
}

# --- obstacles

# Fail if the Go wesher's unit contains options, because they would be lost with it. systemd reports all.
check_unit() {
  local lines
  has_foreign_unit || return 0
  systemctl daemon-reload
  lines=$(systemctl show wesher.service --property ExecStart,Environment,EnvironmentFiles | options_in | paste -sd ';')
  [[ -z $lines ]] || fail "${units[0]} gives options itself ($lines): write them into $defaults, as variables" \
    "(--join HOST is WESHER_JOIN=HOST), take them out of the unit, and run this again; nothing has been changed"
}
# Print the settings that contain options. `wesher` and `wesher agent` alone have none, but another program may.
options_in() {
  local line
  while read -r line; do
    case $line in
      ExecStart=*) line=ExecStart=$(sed -E 's/^.* argv\[\]=(.*) ; ignore_errors=.*$/\1/' <<<"$line") ;;
      Environment=*WESHER_*) ;;
      EnvironmentFiles=*) line=EnvironmentFile=$(sed -E 's/^[^=]*=(.*) \(.*$/\1/' <<<"$line") ;;
      *) continue ;;
    esac
    [[ ! $line =~ ^ExecStart=[^\ ]*/wesher(\ agent)?$ && $line != "EnvironmentFile=$defaults" ]] || continue
    # a missing file contains no options
    [[ $line != EnvironmentFile=* ]] || grep -qs WESHER_ "${line#*=}" || continue
    sed -E 's/(CLUSTER_KEY=|--cluster-key[= ])[^ ]+/\1.../g' <<<"$line"
  done
}

# Fail if a Go wesher runs that was started by hand. It would keep the port and the interface.
check_not_running() {
  local main exe
  main=$(systemctl show --property MainPID --value wesher.service)
  for exe in /proc/[0-9]*/exe; do
    [[ $exe != "/proc/$main/exe" && " ${go_files[*]} " == *" $(readlink "$exe" 2>/dev/null || echo none) "* ]] || continue
    exe=${exe#/proc/}
    fail "a Go wesher runs that its unit has not started: kill ${exe%/exe}, and run this again; nothing has been changed"
  done
}

# Fail if an earlier run has renamed such a file already. It may be the only copy.
check_places() {
  local aside
  for aside in "${@/%/$suffix}"; do
    [[ ! -e $aside && ! -L $aside ]] ||
      fail "$aside is there from an earlier take-over: move it away, and run this again; nothing has been changed"
  done
}

check() {
  local found
  mapfile -t found < <(foreign)
  ((${#found[@]})) || return 0
  [[ -d /run/systemd/system ]] || fail "systemd does not run here, and the Go wesher is its service: start this where it does"
  check_unit
  check_not_running
  check_places "${found[@]}"
}

# --- from the Go wesher to this one

# Print whether the unit $1 is enabled, and whether it is active: two words for `turn`. A unit that restarts is active.
turned() {
  local enabled=no active=no
  [[ $(systemctl is-enabled "$1" 2>/dev/null || true) != enabled* ]] || enabled=yes
  [[ $(systemctl is-active "$1" || true) != @(active|activating|reloading) ]] || active=yes
  echo "$enabled $active"
}
take_note() {
  [[ ! -e $note ]] || return 0
  echo "$*" >"$note.new" && mv "$note.new" "$note"
}
# Enable and start the unit $1, if $2 and $3 are `yes`. Then remove the note.
turn() {
  local started=yes
  [[ $2 == no ]] || systemctl --quiet enable "$1"
  [[ $3 == no ]] || systemctl start "$1" || started=no
  rm "$note"
  [[ $started == yes ]] || fail "$1 does not start; see: journalctl -u $1"
}

# Rename the files of the Go wesher. A running one continues.
move_aside() {
  local file found
  check
  mapfile -t found < <(foreign)
  ! has_foreign_unit || take_note "$(turned wesher.service)"
  for file in "${found[@]}"; do
    mv -T "$file" "$file$suffix"
    say "moved $file to $file$suffix"
  done
}

# Stop the Go wesher, and start our unit in its place.
take_over() {
  local was
  move_aside
  [[ -e $note ]] || return 0
  was=$(<"$note")
  systemctl --quiet stop wesher.service # the running one, whose unit file was renamed
  remove_stale_link "$was"
  systemctl daemon-reload
  systemctl --quiet disable wesher.service
  warn_of_key
  # shellcheck disable=SC2086 # two words
  turn wesher.service $was
}

# Print the name of the interface. Like systemd, use the last value in the file, with or without quotes.
interface_name() {
  local name
  name=$(sed -n 's/\r$//; s/^[[:space:]]*WESHER_INTERFACE=//p' "$defaults" 2>/dev/null | tail -n 1 |
    xargs -r printf %s 2>/dev/null || true)
  echo "${name:-wgoverlay}"
}

# Delete the interface that a crashed Go wesher has left, because no helper uses a link with a foreign key and peers. If
# the kernel has no WireGuard, it belongs to a wireguard-go, which then ends. An interface with our alias, or of another
# type, stays. If the Go wesher was neither running nor enabled ($1), another tunnel may have the name, so the interface
# also stays.
remove_stale_link() {
  local interface link
  [[ $1 == *yes* ]] || return 0
  ! systemctl --quiet is-active wesher-wireguard-go.service || return 0 # then it is ours
  interface=$(interface_name)
  [[ -e /var/lib/wesher/$interface.json || -e /var/lib/wesher/state.json ]] || return 0
  link=$(ip -details link show dev "$interface" 2>/dev/null || true)
  [[ $link =~ [[:space:]](wireguard|tun)[[:space:]] && $link != *' alias '* ]] || return 0
  ip link del dev "$interface"
  say "removed interface $interface, which the Go wesher had left"
}

warn_of_key() {
  if grep -qs '^WESHER_CLUSTER_KEY=' "$defaults" && [[ $(stat -c %a "$defaults") == *[4-7] ]]; then
    say "$defaults holds the cluster key and everybody on this host can read it: chmod 600 $defaults"
  fi
}

# --- back to the Go wesher

# Return whether the installer has made the file $1, so that the Go wesher's file can replace it.
is_ours() {
  if [[ -L $1 ]]; then
    [[ $(readlink "$1") == /opt/wesher/current/* ]]
  else
    [[ $1 == /usr/*.service ]] && grep -qs -e --helper-socket "$1"
  fi
}

give_back() {
  local file found=() was
  for file in "$drop_ins" "${go_files[@]}"; do
    [[ ! -e $file$suffix && ! -L $file$suffix ]] || found+=("$file")
  done
  ((${#found[@]})) || [[ -e $note ]] || return 0
  for file in "${found[@]}"; do
    [[ ! -e $file ]] || is_ours "$file" ||
      fail "cannot give $file back, because it is there again: move it away and run this again"
  done
  # if the unit is still the Go wesher's, an interrupted run has not started ours
  ((!${#found[@]})) || has_foreign_unit || end_ours
  for file in "${found[@]}"; do
    mv -fT "$file$suffix" "$file"
    say "moved $file$suffix back to $file"
  done
  systemctl daemon-reload
  if [[ -e $note ]] && has_foreign_unit; then
    was=$(<"$note")
    # shellcheck disable=SC2086 # two words
    turn wesher.service $was
  fi
  rm -f "$note"
}
end_ours() {
  local state
  take_note "$(turned wesher.service)"
  systemctl --quiet disable wesher.service 2>/dev/null || true
  systemctl stop wesher.service wesher-{privhelper,wireguard-go}.service wesher-privhelper.socket
  # a killed helper has left routes that lead nowhere, and the Go wesher does not replace them
  "$(dirname "$0")/bin/wesher" leave --interface "$(interface_name)" >/dev/null 2>&1 || true
  state=/var/lib/wesher/$(interface_name).json
  [[ -d /var/lib/wesher ]] || return 0
  # The Go wesher runs as root, and must not follow links that the agent's user has left.
  install -d -o root -g root -m 700 /var/lib/wesher
  find /var/lib/wesher -mindepth 1 -type l -delete
  [[ ! -f $state ]] || install -T -m 600 "$state" /var/lib/wesher/state.json # which 0.2.6 reads
}

list() {
  foreign
  [[ ! -e $note ]] || echo "$note"
}

main() {
  ((EUID == 0)) || fail "it changes units, so run it as root: sudo $0"
  case $* in
    '') take_over ;;
    --back) give_back ;;
    --list) list ;;
    --check) check ;;
    --aside) move_aside ;;
    *) fail "usage: sudo $0 [--back | --list]" ;;
  esac
}
main "$@"
