#!/bin/sh
# The job of test_selinux.py, which runs once at each of two boots.
# shellcheck source=tests/vm/with_peer.sh
. tests/vm/with_peer.sh

# The guest's own programs cause a few denials at boot, so only those of systemd and wesher count.
find_denials() { dmesg | grep 'avc: *denied' | grep -E 'scontext=[^ ]*:init_t:|wesher|python'; }

first_boot() {
  install_and_start ../wesher-*.run
  [ -z "$(restorecon -nvR /opt/wesher /usr/bin/wesher* /usr/lib/systemd/system/wesher* /etc/default/wesher)" ]
  [ "$(systemctl show --property NFileDescriptorStore --value wesher)" != 0 ]
  run_peer &
  ping_by_name

  key=$(wg show wgoverlay public-key)
  systemctl restart wesher
  systemctl restart wesher-privhelper
  sed -i /peer/d /etc/hosts
  retry ping -c1 -W1 peer
  [ "$(wg show wgoverlay public-key)" = "$key" ]
  wesher check --unit wesher # the agent may still be restarting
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
