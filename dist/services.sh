# shellcheck shell=bash
# For install.sh, uninstall.sh and the scripts of the Debian package: restart or stop the services. After an upgrade, all
# of them restart. A helper leaves its tunnels to the next one, so they stay up.

has_systemd() { [[ -d /run/systemd/system ]]; }

# Return whether the kernel has WireGuard, or can load it.
has_wireguard() { [[ -d /sys/module/wireguard ]] || modprobe --quiet --dry-run wireguard 2>/dev/null; }

# If the kernel has no WireGuard, start wireguard-go with $1, which is `enable --now`, or `enable` as long as another
# program has the interface.
use_wireguard_go() {
  if has_wireguard || ! has_systemd; then
    return 0
  fi
  if ! command -v wireguard-go >/dev/null; then
    say "the kernel has no WireGuard; run: apt-get install wireguard-go && systemctl enable --now wesher-wireguard-go"
    return 0
  fi
  # shellcheck disable=SC2086 # two words
  systemctl --quiet $1 wesher-wireguard-go.service ||
    say "the kernel has no WireGuard, and wireguard-go does not start; see: journalctl -u wesher-wireguard-go. In a" \
      "container, load WireGuard on its host: modprobe wireguard"
}

# Lock the directory $1 until this shell ends, so that only one install.sh or uninstall.sh changes it. Only root can
# open the lock file. Any user could lock the directory itself, and prevent each installation.
lock() {
  (umask 077 && : >>"$1/lock")
  exec 9>>"$1/lock"
  flock --nonblock 9 || fail "another install.sh or uninstall.sh is at work on $1; wait for it"
}

# Print the units that match a pattern and have one of the states in $1.
units_that_are() {
  local states=$1
  shift
  systemctl list-units --all --plain --no-legend --full --state="$states" "$@" | sed 's/ .*//'
}
active() { units_that_are active,activating,reloading,deactivating "$@"; }

# Restart services at the same time. Fail if one of them does not start again.
restart() {
  local unit status=0
  systemctl restart "$@" || for unit; do
    systemctl is-active --quiet "$unit" || {
      say "the new version is installed, but $unit does not start; see: journalctl -u $unit"
      status=1
    }
  done
  return "$status"
}

# Restart the services that run.
follow_installed() {
  local unit units=()
  has_systemd || return 0
  systemctl daemon-reload
  for unit in $(active 'wesher*.service'); do
    [[ $unit == wesher-wireguard-go* || $unit == wesher-block* ]] || is_not_ours "$unit" || units+=("$unit")
    [[ $unit != wesher-privhelper* ]] ||
      say "$unit is restarted: this node's own tunnels stay up; any traffic that it relays for others pauses briefly"
  done
  ((!${#units[@]})) || restart "${units[@]}"
}

# Stop and disable all services of wesher. Helpers stop first, because their agents then leave the mesh. Their sockets
# stop at the same time, because they would start the helpers again. Guests lose their access, and
# the rules for forwarding are removed.
end_services() {
  local unit helpers
  [[ ! -e /etc/wireguard/wesher-guests.conf ]] || ! has_systemd || systemctl --quiet disable --now wg-quick@wesher-guests
  [[ ! -e /sys/class/net/wesher-guests ]] || wg-quick down wesher-guests || true # started without systemd
  [[ ! -d /run/wesher.gateway ]] || own_wesher gateway --remove || true
  has_systemd || return 0
  mapfile -t helpers < <(active wesher-privhelper.{service,socket} 'wesher-privhelper@*'.{service,socket})
  ((!${#helpers[@]})) || systemctl stop "${helpers[@]}"
  for unit in $(active wesher.service 'wesher@*.service') \
    $(active 'wesher-wireguard-go*.service' 'wesher-block*.service' 'wesher-gateway*.service'); do
    is_not_ours "$unit" || systemctl stop "$unit"
  done
  unblock_addresses
  # otherwise systemd would still list a failed service after its removal
  systemctl reset-failed 'wesher-*' 'wesher@*' 2>/dev/null || true
  is_not_ours wesher.service || systemctl reset-failed wesher.service 2>/dev/null || true
  for unit in $(enabled_units); do
    is_not_ours "$unit" || systemctl --quiet disable "$unit"
  done
}

# Run the installed program. The one in $prefix/bin may be a Go wesher again, which take-over.sh has put back.
own_wesher() {
  "${prefix:-/usr}/lib/wesher/current/bin/wesher" "$@"
}

# A stop leaves the nodes' addresses blocked. Each mesh has a record of them, named after its interface.
unblock_addresses() {
  local record
  for record in /var/lib/wesher-priv{,-*}/*.blocked; do
    [[ -e $record ]] || continue
    WESHER_KEY_DIR=$(dirname "$record") own_wesher leave \
      --interface "$(basename "$record" .blocked)" >/dev/null 2>&1 || true
  done
  rmdir /var/lib/wesher-priv{,-*} 2>/dev/null || true # unless they hold a node key
}

# Return whether $1 belongs to a Go wesher: take-over.sh has restored its unit, or is at work and has made a note.
is_not_ours() {
  local unit
  [[ $1 == wesher.service ]] || return 1
  [[ ! -e /etc/systemd/system/wesher.service.take-over ]] || return 0
  unit=$(systemctl show --property FragmentPath --value wesher.service)
  [[ -f $unit ]] && ! grep -qs -e --helper-socket "$unit"
}

# Print the enabled units of wesher, with instances. The links in /etc/systemd/system show them.
enabled_units() {
  find /etc/systemd/system -path '*.wants/*' \( -name 'wesher.service' -o -name 'wesher@*.service' \
    -o -name 'wesher-privhelper*' -o -name 'wesher-wireguard-go*.service' \) \
    -printf '%f\n' | sort -u
}

# Remove the users that sysusers.conf has made. Users with another description stay.
remove_users() {
  local row name words
  for row in 'wesher:wesher agent' 'wesher-priv:wesher privileged helper'; do
    name=${row%%:*} words=${row#*:}
    if [[ $(getent passwd "$name" | cut -d: -f5) == "$words" ]]; then userdel "$name"; fi
  done
}
