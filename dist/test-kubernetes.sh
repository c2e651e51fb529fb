#!/usr/bin/env bash
# sudo dist/test-kubernetes.sh [pytest arguments]: run tests/kubernetes, which gives the files in dist/container to a
# real Kubernetes cluster and a real Docker Engine. Both run in namespaces, and are cached in /var/cache/wesher.
set -euo pipefail
# shellcheck source=dist/dev/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/dev/setup.sh"

if ((EUID != 0)); then
  say "this script boots test machines and must be run as root: sudo dist/test-kubernetes.sh"
  exit 1
fi
if ! command -v micromamba >/dev/null; then
  say "Kubernetes comes from conda-forge, so install micromamba first: https://mamba.readthedocs.io"
  exit 1
fi

packages+=(mmdebstrap debian-archive-keyring patchelf)
install_packages
install_kubernetes
(($#)) || set -- tests/kubernetes
exec "$checkout/dist/test.sh" "$@"
