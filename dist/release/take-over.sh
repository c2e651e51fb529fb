#!/usr/bin/env bash
# take-over.sh: replace an installed Go wesher without leaving its mesh. `--back` restores the Go wesher, and `--list`
# prints its files. The installer also uses `--check`, which only runs the preflight checks, and `--aside`, which only
# renames the files.
#
# The two programs share their options, variables (/etc/default/wesher), state file, hosts entries, interface and
# protocol, so nothing needs converting. However, the Go wesher's unit has the same name as ours and its binary may come
# first in PATH, so both are renamed with a suffix, which `--back` removes. If the Go wesher was running or enabled,
# wesher will be too; that state is saved in a note before anything changes. If the script is interrupted, run it again
# or use `--back`.
set -euo pipefail
export LC_ALL=C.UTF-8
umask 022
trap '' HUP PIPE # stopping either wesher drops any ssh session that runs over the mesh
suffix=.before-take-over
units=({/etc,/usr/local/lib,/usr/lib}/systemd/system/wesher.service)
drop_ins=${units[0]}.d
go_files=("${units[@]}" /usr/local/{s,}bin/wesher /usr/{s,}bin/wesher)
note=${units[0]}.take-over # holds the output of `turned`
defaults=/etc/default/wesher

say() { echo "wesher: $*" >&2 || true; }
fail() {
  say "error: $*"
  exit 1
}

# Return whether the file $1 exists and belongs neither to this wesher nor to a package. A masked unit doesn't count,
# nor does one with --helper-socket, which is a copy of ours made by `systemctl edit --full`.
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
# Print the Go wesher's files. The drop-ins are included only if the unit is.
foreign() {
  local file
  if has_foreign_unit && [[ -e $drop_ins ]]; then echo "$drop_ins"; fi
  for file in "${go_files[@]}"; do
    ! is_foreign "$file" || echo "$file"
  done
}

# --- preflight checks

# Fail if the Go wesher's unit sets options, which would be lost with it. Asking systemd covers drop-ins too.
check_unit() {
  local lines
  has_foreign_unit || return 0
  systemctl daemon-reload
  lines=$(systemctl show wesher.service --property ExecStart,Environment,EnvironmentFiles | options_in | paste -sd ';')
  [[ -z $lines ]] || fail "${units[0]} sets its own options ($lines); move them from the unit to $defaults" \
    "as variables (--join HOST becomes WESHER_JOIN=HOST) and try again; nothing was changed"
}
# Print the settings that contain options. A bare `wesher` or `wesher agent` has none, but a wrapper might.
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

# Fail if this wesher would refuse the settings, which would otherwise only show once the Go wesher has stopped.
check_settings() {
  local problem
  problem=$("$(dirname "$0")/bin/wesher" service load wesher 2>&1) ||
    fail "${problem#wesher: error: }. Nothing was changed"
}

# Fail if a manually started Go wesher is running, because it would hold on to the port and the interface.
check_not_running() {
  local main exe
  main=$(systemctl show --property MainPID --value wesher.service)
  for exe in /proc/[0-9]*/exe; do
    [[ $exe != "/proc/$main/exe" && " ${go_files[*]} " == *" $(readlink "$exe" 2>/dev/null || echo none) "* ]] ||
      continue
    exe=${exe#/proc/}
    fail "the Go wesher is running outside its systemd unit; kill process ${exe%/exe} and try again;" \
      "nothing was changed"
  done
}

# Fail rather than overwrite a backup from an earlier run, which may be the only copy.
check_places() {
  local aside
  for aside in "${@/%/$suffix}"; do
    [[ ! -e $aside && ! -L $aside ]] ||
      fail "$aside is left over from an earlier takeover; move it elsewhere and try again; nothing was changed"
  done
}

check() {
  local found
  mapfile -t found < <(foreign)
  ((${#found[@]})) || return 0
  [[ -d /run/systemd/system ]] ||
    fail "the Go wesher is a systemd service, but systemd is not running; try again on the booted system"
  check_unit
  check_settings
  check_not_running
  check_places "${found[@]}"
}

# --- from the Go wesher to this one

# Print whether the unit $1 is enabled and whether it is active, as two words for `turn`. Restarting counts as active.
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
# Enable the unit $1 if $2 is `yes`, start it if $3 is `yes`, and remove the note.
turn() {
  local started=yes
  [[ $2 == no ]] || systemctl --quiet enable "$1"
  [[ $3 == no ]] || systemctl start "$1" || started=no
  rm "$note"
  [[ $started == yes ]] || fail "$1 failed to start; see: journalctl -u $1"
}

# Rename the Go wesher's files. If it is running, it keeps running.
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

# Ask a Go wesher to leave if `systemctl stop` won't. After a reload, systemd applies our unit to it, whose SIGUSR1 it
# ignores. Under its own unit it must not get this signal as well, because a second SIGTERM kills it.
signal_go_wesher() {
  local main
  main=$(systemctl show --property MainPID --value wesher.service)
  [[ $main != 0 && $(cat "/proc/$main/comm" 2>/dev/null) != python ]] || return 0
  [[ $(systemctl show --property KillSignal --value wesher.service) == "$(kill -l USR1)" ]] || return 0
  systemctl --quiet kill --kill-who=main --signal=TERM wesher.service || true # it may just have exited
}

# Stop the Go wesher and start our unit in its place.
take_over() {
  local was
  move_aside
  [[ -e $note ]] || return 0
  was=$(<"$note")
  signal_go_wesher
  systemctl --quiet stop wesher.service # still the Go wesher, although its unit file has been renamed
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
  name=$(sed -n 's/\r$//; s/^[[:space:]]*WESHER_INTERFACE[[:space:]]*=//p' "$defaults" 2>/dev/null | tail -n 1 |
    xargs -r printf %s 2>/dev/null || true)
  echo "${name:-wgoverlay}"
}

# Delete the interface left behind by a crashed Go wesher, because the helper won't adopt a link with someone else's key
# and peers. Without kernel WireGuard, the link belongs to a wireguard-go process, which then exits. The interface is
# left alone if it has our alias or is of another type, or if the Go wesher was neither running nor enabled ($1), in
# which case an unrelated tunnel may be using the name.
remove_stale_link() {
  local interface link
  [[ $1 == *yes* ]] || return 0
  ! systemctl --quiet is-active wesher-wireguard-go.service || return 0 # then it is ours
  interface=$(interface_name)
  [[ -e /var/lib/wesher/$interface.json || -e /var/lib/wesher/state.json ]] || return 0
  link=$(ip -details link show dev "$interface" 2>/dev/null || true)
  [[ $link =~ [[:space:]](wireguard|tun)[[:space:]] && $link != *' alias '* ]] || return 0
  ip link del dev "$interface"
  say "removed interface $interface, which the Go wesher left behind"
}

warn_of_key() {
  if grep -qs '^WESHER_CLUSTER_KEY=' "$defaults" && [[ $(stat -c %a "$defaults") == *[4-7] ]]; then
    say "$defaults contains the cluster key and is world-readable; run: chmod 600 $defaults"
  fi
}

# --- back to the Go wesher

# Return whether the installer created the file $1, in which case the Go wesher's file may replace it.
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
      fail "cannot restore $file because another file is in its place; move that file elsewhere and try again"
  done
  # if the unit is still the Go wesher's, the takeover was interrupted before it started ours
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
  signal_go_wesher # an interrupted takeover may have left it running
  systemctl stop wesher.service wesher-{privhelper,wireguard-go}.service wesher-privhelper.socket
  # a killed helper leaves `unreachable` routes behind, which the Go wesher would not replace
  "$(dirname "$0")/bin/wesher" leave --interface "$(interface_name)" >/dev/null 2>&1 || true
  state=/var/lib/wesher/$(interface_name).json
  [[ -d /var/lib/wesher ]] || return 0
  # The Go wesher runs as root, so it must not follow symlinks planted by the agent's user.
  install -d -o root -g root -m 700 /var/lib/wesher
  find /var/lib/wesher -mindepth 1 -type l -delete
  [[ ! -f $state ]] || install -T -m 600 "$state" /var/lib/wesher/state.json # which 0.2.6 reads
}

list() {
  foreign
  [[ ! -e $note ]] || echo "$note"
}

main() {
  ((EUID == 0)) || fail "this script changes systemd units and must be run as root: sudo $0"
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
