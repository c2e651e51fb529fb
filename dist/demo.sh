#!/usr/bin/env bash
# dist/demo.sh [--shell]: start a mesh of three nodes in network namespaces, have each ping the others by name, and show
# a node's processes with their privileges. With --shell, then open a shell in that node.
#
# It runs in a user namespace if this machine has everything for that, and otherwise as root, through sudo. It leaves
# nothing behind except a virtual environment in ~/.cache/wesher, or as root in /var/cache/wesher and a few packages.
set -euo pipefail
# shellcheck source=dist/dev/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/dev/setup.sh"
if [[ $* != '' && $* != --shell ]]; then
  say "usage: dist/demo.sh [--shell]"
  exit 2
fi

# The nodes' users take their ids from this user's range in /etc/subuid.
user_namespace=(unshare --user --map-root-user --map-auto --net --mount)
# Root's namespace is there for the same reason as the user's: to mount the virtual environment where nodes can see it.
root_namespace=(unshare --mount)
in_container="docker run --rm -it --privileged -v \"\$PWD:/src:ro\" debian:12 /src/dist/demo.sh${1:+ $1}"

# in_node [COMMAND]... SCRIPT: run a script in the kinds of namespace that a node has, through COMMAND.
in_node() {
  PATH=$PATH:/usr/sbin:/sbin "${@:1:$#-1}" unshare --net --mount --uts --pid --fork --mount-proc sh -c "${!#}" 2>&1
}

# Print why the demo can't run through the given command, if there is a reason.
find_obstacle() {
  local missing error
  missing=$(list_missing_programs hostname iproute2 iputils-ping util-linux ${1:+uidmap} && list_missing_for_venv)
  missing=$(xargs <<<"$missing")
  if [[ $missing ]]; then
    echo "these packages are missing: $missing"
  elif ! error=$(in_node "$@" 'setpriv --reuid=61002 true && mount -t sysfs sysfs /sys'); then
    echo "namespaces are not available (${error##*$'\n'})"
  elif ! error=$(in_node "$@" 'ip link add type wireguard || { command -v wireguard-go && : <>/dev/net/tun; }'); then
    echo "the kernel has no WireGuard, and wireguard-go is missing or can't open /dev/net/tun"
  fi
}

give_up() {
  say "$1"
  say "a privileged container can run the demo; on its host, in the checkout, run: $in_container"
  exit 1
}

if ((EUID == 0)); then
  error=$(in_node true) || give_up "namespaces are forbidden here ($error)"
  install_packages
  obstacle=$(find_obstacle)
  [[ -z $obstacle ]] || give_up "$obstacle"
  namespace=("${root_namespace[@]}")
else
  obstacle=$(find_obstacle "${user_namespace[@]}")
  if [[ $obstacle ]]; then
    say "this needs root, because $obstacle"
    become_root "$@" || give_up "sudo is not available"
  fi
  namespace=("${user_namespace[@]}")
fi
make_venv run </dev/null
cd "$checkout"
exec "${namespace[@]}" "$venv/bin/python" -B -m tests.lab.demo --mount-venv "$@"
