# shellcheck shell=sh
# For jobs that install a release. The installed service is the node `guest`, and the node `peer` runs by hand in
# namespaces of its own. Every command of such a job is a claim, and the first that fails ends it.
set -eux
trap '[ $? = 0 ] || { journalctl --no-pager -n 60; cat /run/peer.log; dmesg | grep avc:; }' EXIT
key_file=/etc/credstore/wesher.cluster-key

retry() {
  for _ in $(seq 200); do
    "$@" && return
    sleep 2
  done
  return 1
}

on_peer() { nsenter --target "$peer" --net --uts --mount "$@"; }

connect_peer() {
  unshare --net --uts --mount sleep infinity >/dev/null 2>&1 & # the job only ends once its output is closed
  peer=$!
  retry grep -qx sleep "/proc/$peer/comm"
  ip link add lan0 type veth peer name lan0 netns "$peer"
  ip address add 192.168.77.1/24 dev lan0
  ip link set lan0 up
  on_peer sh -ec 'hostname peer; ip address add 192.168.77.2/24 dev lan0; ip link set lan0 up; ip link set lo up
    echo 127.0.0.1 localhost >/etc/hosts.peer; mount --bind /etc/hosts.peer /etc/hosts'
}

run_peer() {
  exec >/run/peer.log 2>&1
  on_peer wesher --join 192.168.77.1 --cluster-key-file $key_file --state-dir /var/lib/peer --runtime-dir /run/peer \
    --key-dir /var/lib/peer-keys
}

ping_by_name() {
  retry ping -c1 -W1 peer
  retry on_peer ping -c1 -W1 guest
}

# The units' 90 s are too little for an emulated machine on a busy host.
allow_slow_starts() {
  for unit in wesher wesher-; do
    printf '[Service]\nTimeoutStartSec=900\n' |
      install -D -m 644 /dev/stdin /etc/systemd/system/$unit.service.d/slow.conf
  done
}

install_and_start() {
  rm /usr/local/bin/wesher* # the checkout's commands, which other jobs use
  allow_slow_starts
  sh "$1"
  head -c 32 /dev/urandom | base64 | install -D -m 600 /dev/stdin $key_file
  systemctl enable --now wesher
}
