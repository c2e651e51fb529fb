# shellcheck shell=sh
# Runs before dpkg or rpm unpacks the package. Both would silently overwrite files that belong to no package.
refuse() {
  echo "wesher: error: $*" >&2
  exit 1
}
sudo=$(command -v sudo || true)
if [ "$(cat /opt/wesher/package 2>/dev/null)" != @FORMAT@ ]; then
  [ ! -e /opt/wesher/current ] ||
    refuse "wesher is already installed from a different package format; remove it first: ${sudo:+sudo }wesher uninstall"
  for file in /usr/bin/wesher /usr/lib/systemd/system/wesher.service; do
    [ ! -e $file ] || dpkg-query --search $file ${file#/usr} 2>/dev/null | grep -q . || rpm -qf $file >/dev/null 2>&1 ||
      refuse "this package would overwrite $file; move it to /usr/local/sbin (program) or /etc/systemd/system (unit)"
  done
fi

for directory in /opt/wesher /opt; do [ ! -d $directory ] || break; done
if probe=$(mktemp $directory/.wesher.XXXXXX 2>/dev/null); then
  chmod 700 "$probe"
  [ -x "$probe" ] || probe_failed=yes
  rm "$probe"
  [ -z "${probe_failed-}" ] ||
    refuse "$directory is mounted noexec; remove that option from /etc/fstab, remount it and try again"
fi
