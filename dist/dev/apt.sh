# shellcheck shell=bash
# Helpers for the scripts that install Debian packages.

missing_packages() {
  local package
  for package in "$@"; do
    [[ $(dpkg-query -W -f='${db:Status-Status}' "$package" 2>/dev/null || true) == installed ]] || echo "$package"
  done
}

# Run apt-get, and print its output only if it fails. Wait up to ten minutes if another process holds one of apt's
# locks, as happens while a new machine installs updates on first boot. apt-get itself can only wait for dpkg's lock.
apt_get() {
  local output end=$((SECONDS + 600)) waits=''
  until output=$(LC_ALL=C DEBIAN_FRONTEND=noninteractive apt-get -qq "$@" 2>&1 </dev/null); do
    if [[ $output != *'Could not get lock'* ]] || ((SECONDS > end)); then
      echo "$output"
      return 1
    fi
    [[ $waits ]] || echo "$(basename "$0"): waiting for another process to release the apt lock" >&2
    waits=yes
    sleep 1
  done
}

apt_get_as_root() {
  if ((EUID == 0)); then
    apt_get "$@"
  else
    command -v sudo >/dev/null && sudo bash -c "$(declare -f apt_get); apt_get ${*@Q}" "$0"
  fi
}
