#!/usr/bin/env bash
# dist/test.sh: run the linters, most unit tests and the main paths of the live tests. It uses sudo unless you are root.
# dist/test.sh --unprivileged: run only the linters and those unit tests, which is also what happens if sudo fails.
# dist/test.sh --lint: run only the linters, which then also check the tests' types, and that CI runs every test.
# dist/test.sh --coverage: run only the unit tests, and report which lines of wesher and the helper they reach.
# [sudo] dist/test.sh ARGUMENTS: run only pytest, with these arguments.
# sudo dist/test.sh --matrix [ROWS]...: put each guide's machines through reboots and other events; see --matrix --help.
#
# The script first installs what the chosen tests need. tests/README.md says what to run after which change.
set -euo pipefail
# shellcheck source=dist/dev/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/dev/setup.sh"

mode=pytest
case $* in
  --unprivileged | --lint | --coverage) mode=${1#--} && set -- ;;
  --matrix | '--matrix '*) mode=matrix && shift ;;
  '') if become_root "$@"; then mode=live; else mode=unprivileged; fi ;;
esac

arguments=("$@")
# Return whether the arguments select any tests in the file or directory $1. Without a path, pytest only runs tests that
# need no further packages.
has_chosen() {
  local argument path
  for argument in "${arguments[@]}"; do
    path=${argument%%::*}
    path=${path%/}
    path=${path#"$checkout/"}
    path=${path#./}
    [[ $path/ != "$1"/* && $1/ != "$path"/* ]] || return 0
  done
  return 1
}

# Unpack the package $1 into the cache. Installing it would change this machine: Prometheus starts a service, and
# BusyBox rebuilds the initramfs.
unpack() {
  local work=$cache/$1.new
  [[ ! -d $cache/$1 ]] && command -v apt-get >/dev/null || return 0
  say "unpacking $1"
  rm -rf "$work"
  mkdir -p "$work"
  apt_get update
  (cd "$work" && apt-get -qq -o APT::Sandbox::User=root download "$1")
  dpkg-deb --extract "$work"/*.deb "$work"
  rm "$work"/*.deb
  mv "$work" "$cache/$1"
}

install_ansible() {
  [[ ! -x $cache/ansible/bin/ansible-playbook ]] || return 0
  say "installing Ansible"
  "$python" -I -m venv "$cache/ansible"
  "$cache/ansible/bin/python" -I -m pip -qq --disable-pip-version-check install ansible-core
}

if ((EUID == 0)); then
  for_machines=(systemd-container mmdebstrap debian-archive-keyring patch patchelf e2fsprogs)
  for_go_nodes=(golang-go golang-github-hashicorp-memberlist-dev)
  for_containers=(podman runc crun catatonit netavark conntrack openssl)
  packages+=(nftables iptables strace)
  if [[ $mode == matrix ]] || has_chosen tests/kubernetes; then packages+=("${for_machines[@]}"); fi
  if has_chosen tests/deploy; then packages+=("${for_machines[@]}" "${for_go_nodes[@]}" "${for_containers[@]}" rpm); fi
  if has_chosen tests/deploy/test_arm64.py; then packages+=(qemu-system-arm kmod cpio); fi
  if has_chosen tests/deploy/test_workflow.py; then packages+=(git pipx); fi
  if has_chosen tests/vm; then packages+=(qemu-system-x86 mmdebstrap e2fsprogs kmod cpio); fi
  if has_chosen tests/interop; then packages+=("${for_go_nodes[@]}" serf); fi
  if has_chosen tests/e2e/test_state_file.py; then packages+=(golang-go); fi
  if has_chosen tests/e2e/test_other_pythons.py; then packages+=(gcc libc6-dev libcap-dev); fi
  if has_chosen tests/e2e/test_metrics.py; then packages+=(curl); fi
  if has_chosen tests/e2e/test_report.py || has_chosen tests/deploy/test_team_guide.py; then
    packages+=(chromium-driver fonts-inter)
  fi
  install_packages
  if has_chosen tests/e2e/test_metrics.py; then unpack prometheus; fi
  if has_chosen tests/e2e/test_port_443.py; then unpack nginx; unpack libnginx-mod-stream; fi
  if has_chosen tests/e2e/test_other_distributions.py; then unpack busybox; unpack rust-coreutils; fi
  if has_chosen tests/deploy/test_fleets.py || has_chosen tests/deploy/test_versions.py; then install_ansible; fi
  if has_chosen tests/deploy/test_workflow.py; then install_from_conda actionlint actionlint shellcheck; fi
  if has_chosen tests/kubernetes || has_chosen tests/deploy/test_kubernetes.py; then install_kubernetes; fi
fi
make_venv "${WESHER_TEST_ENVIRONMENT:-dev}" # the nightly run also uses `lowest`

cd "$checkout"
export WESHER_BIN=${WESHER_TEST_RELEASE:-$venv}/bin/wesher # see .ci/with-release
# tools must not write their caches into the checkout, which may belong to another user
unset PYTHONDONTWRITEBYTECODE # otherwise every test process would recompile every module
export PYTHONPYCACHEPREFIX=$cache/tools/pycache MYPY_CACHE_DIR=$cache/tools/mypy RUFF_CACHE_DIR=$cache/tools/ruff
export HYPOTHESIS_STORAGE_DIRECTORY=$cache/tools/hypothesis COVERAGE_FILE=$cache/tools/coverage
# A busy machine shouldn't fail the tests, so they wait up to six times as long. The matrix checks a promised time.
[[ $mode != matrix ]] || : "${WESHER_TEST_PATIENCE:=3}"
export WESHER_TEST_PATIENCE=${WESHER_TEST_PATIENCE:-6}
run() { "$venv/bin/python" -m "$@"; }

# A shell's background processes ignore SIGINT, and without --default-signal so would the programs that tests interrupt.
# All workers must collect the tests in the same order, even if their parameters are a set, hence PYTHONHASHSEED.
pytest=(env --default-signal=INT PYTHONHASHSEED=0 "$venv/bin/python" -m pytest -o "cache_dir=$cache/tools/pytest")
pytest+=(--dist loadgroup --no-loadscope-reorder ${CI:+--durations=60})
# Live tests mostly wait, so each CPU gets two workers. With three, Go nodes timed out in one run out of two.
workers=$(($(nproc) * 2))
case $mode in
  pytest) exec "${pytest[@]}" "$@" ;;
  matrix) exec "$venv/bin/python" -m tests.matrix "$@" ;;
  coverage)
    mkdir -p "$cache/tools"
    exec "${pytest[@]}" --numprocesses "$workers" --cov --cov-report term --cov-report "html:$cache/tools/htmlcov"
    ;;
  lint) chosen=(tests) ;;
  live) chosen=(tests --level quick) ;;
  unprivileged) chosen=(--level quick) ;;
esac

lint() {
  run ruff check
  run ruff format --check
  "$venv/bin/lint-imports" --no-cache --no-logo
  run mypy
  [[ $mode == lint ]] || return 0
  run mypy tests/lab tests/vm/guest.py tests/vm/marker.py
  run mypy --follow-imports silent -p security.fuzz -p security.privileges -p tests.ci -p tests.deploy -p tests.matrix \
    -p tests.kubernetes -p tests.tools.mutants -p tests.tools.soak
}

status=0
if [[ ${WESHER_TEST_LINT-} != no ]]; then lint; fi & # CI's runs with fewer privileges leave them out
# Collecting compiles the tests once, instead of in every worker, and fails if one of them belongs to no part of CI.
collected=$("${pytest[@]}" --collect-only -qq "${chosen[@]}") || { status=$? && echo "$collected"; }
wait $! || status=$?
[[ $status == 0 && $mode != lint ]] || exit "$status"

"${pytest[@]}" --numprocesses "$workers" "${chosen[@]}" || status=$?
case $mode in
  live) say "the slower tests were left out; tests/README.md says when to run them" ;;
  unprivileged) say "the live tests were left out, because they need root" ;;
esac
exit "$status"
