#!/usr/bin/env bash
# dist/test.sh: run the linters, the unit tests and the main paths of the live tests. It uses sudo unless you are root.
# dist/test.sh --unprivileged: run only the linters and the unit tests, which is also what happens if sudo fails.
# [sudo] dist/test.sh ARGUMENTS: run only pytest, with these arguments.
#
# The script first installs what the chosen tests need. tests/levels.py says which command runs which tests.
set -euo pipefail
# shellcheck source=dist/dev/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/dev/setup.sh"

is_live=
if [[ $* == --unprivileged ]]; then
  set --
elif (($# == 0)) && become_root; then
  is_live=yes
fi

arguments=("$@")
# Return whether the arguments select any tests in the file or directory $1. Without a path, they select every test.
# Without arguments, only tests that need no further packages are run.
has_chosen() {
  local argument path is_any=${arguments[*]:+yes}
  for argument in "${arguments[@]}"; do
    path=${argument%%::*}
    path=${path%/}
    path=${path#"$checkout/"}
    [[ $path == tests* ]] || continue
    is_any=
    [[ $path/ != "$1"/* && $1/ != "$path"/* ]] || return 0
  done
  [[ $is_any ]]
}

# Unpack the package $1 into the cache. Installing it would change this machine: Prometheus starts a service, and
# BusyBox rebuilds the initramfs.
unpack() {
  local work=$cache/$1.new
  [[ ! -d $cache/$1 ]] || return 0
  say "unpacking $1"
  rm -rf "$work"
  mkdir -p "$work"
  apt_get update
  (cd "$work" && apt-get -qq -o APT::Sandbox::User=root download "$1")
  dpkg-deb --extract "$work"/*.deb "$work"
  rm "$work"/*.deb
  mv "$work" "$cache/$1"
}

if ((EUID == 0)); then
  packages+=(nftables iptables strace)
  if has_chosen tests/vm; then packages+=(qemu-system-x86 mmdebstrap e2fsprogs kmod cpio); fi
  if has_chosen tests/interop; then packages+=(golang-go golang-github-hashicorp-memberlist-dev serf); fi
  if has_chosen tests/e2e/test_state_file.py; then packages+=(golang-go); fi
  if has_chosen tests/e2e/test_other_pythons.py; then packages+=(gcc libc6-dev libcap-dev); fi
  if has_chosen tests/e2e/test_metrics.py; then packages+=(curl); fi
  install_packages
  if has_chosen tests/e2e/test_metrics.py; then unpack prometheus; fi
  if has_chosen tests/e2e/test_other_distributions.py; then unpack busybox; unpack rust-coreutils; fi
  make_venv "${WESHER_TEST_ENVIRONMENT:-dev}" # dist/test-nightly.sh also uses `lowest`
else
  cache=${XDG_CACHE_HOME:-${HOME:-/nonexistent}/.cache}/wesher temporary=
  if ! mkdir -p "$cache" 2>/dev/null || [[ ! -w $cache ]]; then
    temporary=$(mktemp -d)
    cache=$temporary
  fi
  # shellcheck disable=SC2317 # called by the trap
  at_exit() {
    if [[ ! -e $cache/dev/complete ]]; then
      local missing
      missing=$(missing_packages "${packages[@]}" | paste -sd ' ')
      say "FAILED to create the test environment in $cache${missing:+; run this script as root to install $missing}"
    fi
    [[ -z $temporary ]] || rm -rf "$temporary"
  }
  trap at_exit EXIT
  make_venv dev
fi

cd "$checkout"
export WESHER_BIN=${WESHER_TEST_RELEASE:-$venv}/bin/wesher # see dist/test-release.sh
# tools must not write their caches into the checkout, which may belong to another user
unset PYTHONDONTWRITEBYTECODE # otherwise every test process would recompile every module
export PYTHONPYCACHEPREFIX=$cache/tools/pycache MYPY_CACHE_DIR=$cache/tools/mypy RUFF_CACHE_DIR=$cache/tools/ruff
export HYPOTHESIS_STORAGE_DIRECTORY=$cache/tools/hypothesis
# A busy machine shouldn't fail the tests, so they wait up to six times as long.
export WESHER_TEST_PATIENCE=${WESHER_TEST_PATIENCE:-6}
run() { "$venv/bin/python" -m "$@"; }

check_types() {
  run mypy &&
    run mypy tests/lab tests/vm/guest.py tests/vm/marker.py &&
    run mypy --follow-imports silent -p security.fuzz -p security.privileges -p tests.deploy -p tests.matrix \
      -p tests.tools.mutants -p tests.tools.soak
}

# A shell's background processes ignore SIGINT, and without --default-signal so would the programs that tests interrupt.
# All workers must collect the tests in the same order, even if their parameters are a set, hence PYTHONHASHSEED.
pytest=(env --default-signal=INT PYTHONHASHSEED=0 "$venv/bin/python" -m pytest -o "cache_dir=$cache/tools/pytest")
pytest+=(--dist loadgroup --no-loadscope-reorder ${CI:+--durations=60})
# Live tests mostly wait, so each CPU gets two workers. With three, Go nodes timed out in one run out of two.
workers=$(($(nproc) * 2))
status=0
if (($#)); then
  "${pytest[@]}" "$@" || status=$?
else
  run ruff check
  run ruff format --check
  types=$(mktemp)
  check_types >"$types" 2>&1 &
  if [[ $is_live ]]; then
    # Compile the tests once, instead of in every worker.
    collected=$("${pytest[@]}" --collect-only -qq tests) || { status=$? && echo "$collected"; }
    "${pytest[@]}" --numprocesses "$workers" tests --level quick --level smoke || status=$?
  else
    "${pytest[@]}" --numprocesses "$workers" || status=$?
  fi
  wait $! || status=$?
  cat "$types"
  rm "$types"
  [[ -z $is_live ]] || say "only the main paths were tested. To run the remaining live tests, run .ci/run as root"
fi
((EUID == 0)) || say "skipped the tests that need root"
exit "$status"
