#!/bin/sh
# The job of test_kernel_upgrade.py: upgrade.sh OLD.run NEW.run NEW-VERSION
# shellcheck source=tests/vm/with_peer.sh
. tests/vm/with_peer.sh

list_answered() { sed -n 's/.* icmp_seq=\([0-9]*\) ttl.*/\1/p' /run/pings | sort -nu; }
has_answers() { [ "$(list_answered | wc -l)" -ge "$1" ]; }

connect_peer
install_and_start "$1"
run_peer &
ping_by_name
ip -details link show wgoverlay | grep -w wireguard
helper=$(systemctl show --property MainPID --value wesher-privhelper)

(exec >/run/pings 2>&1 && on_peer ping -n -i 0.5 guest) &
retry has_answers 3
sh "$2"
wesher --version | grep -F "$3"
[ "$(systemctl show --property MainPID --value wesher-privhelper)" != "$helper" ]
retry has_answers $(($(list_answered | wc -l) + 10))
list_answered | awk '$1 != NR { print "ping", NR, "was lost"; exit 1 }'
ping_by_name
retry wesher status --check
