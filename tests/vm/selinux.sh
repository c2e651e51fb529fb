#!/bin/sh
# The job of test_selinux.py, which runs once at each of two boots. The installed service is the node `guest`, and the
# node `peer` runs by hand in namespaces of its own. Every command is a claim, and the first that fails ends the job.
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

# The guest's own programs cause a few denials at boot, so only those of systemd and wesher count.
find_denials() { dmesg | grep 'avc: *denied' | grep -E 'scontext=[^ ]*:init_t:|wesher|python'; }

# The units' 90 s are too little for an emulated machine on a busy host.
allow_slow_starts() {
  for unit in wesher wesher-; do
    printf '[Service]\nTimeoutStartSec=900\n' |
      install -D -m 644 /dev/stdin /etc/systemd/system/$unit.service.d/slow.conf
  done
}

first_boot() {
  rm /usr/local/bin/wesher* # the checkout's commands, which other jobs use
  allow_slow_starts
  sh ../wesher-*.run
  [ -z "$(restorecon -nvR /opt/wesher /usr/bin/wesher* /usr/lib/systemd/system/wesher* /etc/default/wesher)" ]
  head -c 32 /dev/urandom | base64 | install -D -m 600 /dev/stdin $key_file
  systemctl enable --now wesher
  [ "$(systemctl show --property NFileDescriptorStore --value wesher)" != 0 ]
  run_peer &
  ping_by_name

  key=$(wg show wgoverlay public-key)
  systemctl restart wesher
  systemctl restart wesher-privhelper
  sed -i /peer/d /etc/hosts
  retry ping -c1 -W1 peer
  [ "$(wg show wgoverlay public-key)" = "$key" ]
  wesher check --unit wesher
  if find_denials; then exit 1; fi

  touch /root/has-rebooted
  systemctl reboot --force # an orderly reboot would stop the job, which switches the guest off
  sleep infinity
}

second_boot() {
  retry systemctl is-active wesher
  systemctl is-active wesher-block
  run_peer &
  ping_by_name
  if find_denials; then exit 1; fi

  # Without the drop-in, the policy does stop the helper.
  mkdir /run/systemd/system/wesher-privhelper.service.d
  ln -s /dev/null /run/systemd/system/wesher-privhelper.service.d/selinux.conf
  systemctl daemon-reload
  if systemctl restart wesher-privhelper; then exit 1; fi
  find_denials | grep 'name="hosts"'

  wesher uninstall
  [ -z "$(find /usr/lib/systemd -name 'wesher*')" ]
}

[ "$(getenforce)" = Enforcing ]
connect_peer
if [ -e /root/has-rebooted ]; then second_boot; else first_boot; fi
