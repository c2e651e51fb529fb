#!/usr/bin/env bash
# dist/test.sh: run the linters, the unit tests and the main paths of the live tests. It uses sudo unless you are root.
# dist/test.sh --unprivileged: run only the linters and the unit tests, which is also what happens if sudo fails.
# dist/test.sh --lint: run only the linters.
# dist/test.sh --coverage: run only the unit tests, and report which lines of wesher and the helper they reach.
# [sudo] dist/test.sh ARGUMENTS: run only pytest, with these arguments.
#
# The script first installs what the chosen tests need. tests/levels.py says which command runs which tests.
set -euo pipefail
# shellcheck source=dist/dev/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/dev/setup.sh"

mode=pytest
case $* in
  --unprivileged | --lint | --coverage) mode=${1#--} && set -- ;;
  '') if become_root "$@"; then mode=live; else mode=unprivileged; fi ;;
esac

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

if ((EUID == 0)); then
  packages+=(nftables iptables strace)
  if has_chosen tests/vm; then packages+=(qemu-system-x86 mmdebstrap e2fsprogs kmod cpio); fi
  if has_chosen tests/interop; then packages+=(golang-go golang-github-hashicorp-memberlist-dev serf); fi
  if has_chosen tests/e2e/test_state_file.py || has_chosen tests/deploy; then packages+=(golang-go); fi
  if has_chosen tests/e2e/test_other_pythons.py; then packages+=(gcc libc6-dev libcap-dev); fi
  if has_chosen tests/e2e/test_metrics.py; then packages+=(curl); fi
  install_packages
  if has_chosen tests/e2e/test_metrics.py; then unpack prometheus; fi
  if has_chosen tests/e2e/test_port_443.py; then unpack nginx; unpack libnginx-mod-stream; fi
  if has_chosen tests/e2e/test_other_distributions.py; then unpack busybox; unpack rust-coreutils; fi
fi
make_venv "${WESHER_TEST_ENVIRONMENT:-dev}" # dist/test-nightly.sh also uses `lowest`

cd "$checkout"
export WESHER_BIN=${WESHER_TEST_RELEASE:-$venv}/bin/wesher # see dist/test-release.sh
# tools must not write their caches into the checkout, which may belong to another user
unset PYTHONDONTWRITEBYTECODE # otherwise every test process would recompile every module
export PYTHONPYCACHEPREFIX=$cache/tools/pycache MYPY_CACHE_DIR=$cache/tools/mypy RUFF_CACHE_DIR=$cache/tools/ruff
export HYPOTHESIS_STORAGE_DIRECTORY=$cache/tools/hypothesis COVERAGE_FILE=$cache/tools/coverage
# A busy machine shouldn't fail the tests, so they wait up to six times as long.
export WESHER_TEST_PATIENCE=${WESHER_TEST_PATIENCE:-6}
run() { "$venv/bin/python" -m "$@"; }

check_types() {
  run mypy &&
    run mypy tests/lab tests/vm/guest.py tests/vm/marker.py &&
    run mypy --follow-imports silent -p security.fuzz -p security.privileges -p tests.deploy -p tests.matrix \
      -p tests.kubernetes -p tests.tools.mutants -p tests.tools.soak
}

# A shell's background processes ignore SIGINT, and without --default-signal so would the programs that tests interrupt.
# All workers must collect the tests in the same order, even if their parameters are a set, hence PYTHONHASHSEED.
pytest=(env --default-signal=INT PYTHONHASHSEED=0 "$venv/bin/python" -m pytest -o "cache_dir=$cache/tools/pytest")
pytest+=(--dist loadgroup --no-loadscope-reorder ${CI:+--durations=60})
# Live tests mostly wait, so each CPU gets two workers. With three, Go nodes timed out in one run out of two.
workers=$(($(nproc) * 2))
status=0
case $mode in
  pytest) exec "${pytest[@]}" "$@" ;;
  coverage)
    mkdir -p "$cache/tools"
    exec "${pytest[@]}" --numprocesses "$workers" --cov --cov-report term --cov-report "html:$cache/tools/htmlcov"
    ;;
esac

run ruff check
run ruff format --check
types=$(mktemp)
check_types >"$types" 2>&1 &
case $mode in
  live)
    # Compile the tests once, instead of in every worker.
    collected=$("${pytest[@]}" --collect-only -qq tests) || { status=$? && echo "$collected"; }
    "${pytest[@]}" --numprocesses "$workers" tests --level quick --level smoke || status=$?
    ;;
  unprivileged) "${pytest[@]}" --numprocesses "$workers" --level quick || status=$? ;;
esac
wait $! || status=$?
cat "$types"
rm "$types"
case $mode in
  live) say "only the main paths were tested. To run the remaining live tests, run .ci/run as root" ;;
  unprivileged) say "the live tests were left out, because they need root" ;;
esac
exit "$status"
