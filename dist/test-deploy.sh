#!/usr/bin/env bash
# sudo dist/test-deploy.sh [pytest arguments]: run tests/deploy, which installs wesher as an operator would: from each
# release file, and in containers. Debian 11, 12 and 13 run in systemd-nspawn, with their own systemd and network,
# and with wireguard-go. Their files and the releases are cached in /var/cache/wesher/deploy. Without arguments, it runs
# the `deploy` level, two files at a time per CPU.
set -euo pipefail
# shellcheck source=dist/dev/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/dev/setup.sh"

if ((EUID != 0)); then
  say "this script boots test machines and must be run as root: sudo dist/test-deploy.sh"
  exit 1
fi

packages+=(systemd-container mmdebstrap debian-archive-keyring) # for the Debian systems
packages+=(patchelf rpm)                                        # for dist/build.sh
packages+=(podman runc crun catatonit netavark)                 # for the containers
packages+=(iptables conntrack openssl)                          # for Kubernetes
install_packages
if [[ ! -x $cache/ansible/bin/ansible-playbook ]]; then # for tests/deploy/test_fleets.py
  say "installing Ansible"
  "$python" -I -m venv "$cache/ansible"
  "$cache/ansible/bin/python" -I -m pip -qq --disable-pip-version-check install ansible-core
fi
if command -v micromamba >/dev/null; then install_kubernetes; fi # for tests/deploy/test_kubernetes.py
(($#)) || set -- tests/deploy --level deploy --numprocesses $(($(nproc) * 2))
exec "$checkout/dist/test.sh" "$@"
