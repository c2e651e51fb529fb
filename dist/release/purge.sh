# shellcheck shell=sh
# Delete what an uninstall keeps: state, keys, settings and users. This is a script because dpkg purges a package after
# its programs are gone. The settings file and users are only deleted if the installer created them.
for program in /usr/local/sbin/wesher /usr/local/bin/wesher /usr/sbin/wesher /usr/bin/wesher; do
  [ -e $program ] || continue # a restored Go wesher, or a release that has replaced the package
  echo "wesher: warning: the state, keys, settings and users were kept because $program still uses them" >&2
  exit 0
done
rm -rf /var/lib/wesher /var/lib/wesher-priv /var/lib/wesher.connections \
  /etc/credstore/wesher.cluster-key /etc/wesher/cluster-key \
  /etc/default/wesher.before-set /etc/default/wesher.identity /etc/default/wesher.retired-guests \
  /etc/default/wesher.rejected-* \
  /etc/wireguard/wesher-guests.conf /etc/wireguard/wesher-guests.exit-filter \
  /etc/systemd/system/wg-quick@wesher-guests.service.d/wesher.conf /run/wesher-install.lock
rmdir /etc/wesher /etc/systemd/system/wg-quick@wesher-guests.service.d 2>/dev/null || true
heading=$(grep -sv -m 1 '^# Set by a mesh file:' /etc/default/wesher || true)
case $heading in '# /etc/default/wesher'*) rm /etc/default/wesher ;; esac
for user in wesher wesher-priv; do
  if grep -qE "^$user:([^:]*:){3}wesher (agent|privileged helper):" /etc/passwd; then
    if command -v userdel >/dev/null; then userdel $user; else deluser $user; fi
  fi
done
