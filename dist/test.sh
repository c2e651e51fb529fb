#!/usr/bin/env bash
# sudo dist/test.sh [pytest arguments]: run all checks and tests of the CI. With arguments, run only pytest with them.
# The script installs what the chosen tests need. Without root, it skips the tests that need root, and reports this at
# the end.
set -euo pipefail
# shellcheck source=dist/setup.sh
source "$(dirname "${BASH_SOURCE[0]}")/setup.sh"

arguments=("$@")
# Return whether the arguments choose tests in the file or directory $1. Without a path, they choose all.
has_chosen() {
  local argument path is_any=yes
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

# Unpack the programs of Prometheus. Its package is not installed, because it would start a service on this machine.
unpack_prometheus() {
  local work=$cache/prometheus.new
  [[ ! -x $cache/prometheus/usr/bin/promtool ]] || return 0
  say "unpacking prometheus"
  rm -rf "$work"
  mkdir -p "$work"
  apt_get update
  (cd "$work" && apt-get -qq -o APT::Sandbox::User=root download prometheus)
  dpkg-deb --extract "$work"/prometheus_*.deb "$work"
  rm "$work"/*.deb
  mv "$work" "$cache/prometheus"
}

if ((EUID == 0)); then
  packages+=(nftables iptables strace)
  if has_chosen tests/vm; then packages+=(qemu-system-x86 mmdebstrap e2fsprogs kmod cpio); fi
  if has_chosen tests/interop; then packages+=(golang-go golang-github-hashicorp-memberlist-dev serf); fi
  if has_chosen tests/e2e/test_state_file.py; then packages+=(golang-go); fi
  install_packages
  if has_chosen tests/e2e/test_metrics.py; then unpack_prometheus; fi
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
      say "FAILED to make an environment for the tests in $cache${missing:+; as root it would install $missing}"
    fi
    [[ -z $temporary ]] || rm -rf "$temporary"
  }
  trap at_exit EXIT
  make_venv dev
fi

cd "$checkout"
export WESHER_BIN=$venv/bin/wesher
# tools must not write their caches into the checkout, which may belong to another user
unset PYTHONDONTWRITEBYTECODE # with this variable, each process of the tests would compile all modules again
export PYTHONPYCACHEPREFIX=$cache/tools/pycache MYPY_CACHE_DIR=$cache/tools/mypy RUFF_CACHE_DIR=$cache/tools/ruff
export HYPOTHESIS_STORAGE_DIRECTORY=$cache/tools/hypothesis
# The machine may be busy, which is no fault of wesher. So tests wait up to six times as long.
export WESHER_TEST_PATIENCE=${WESHER_TEST_PATIENCE:-6}
run() { "$venv/bin/python" -m "$@"; }

# Background processes of a shell ignore SIGINT. Without --default-signal, programs that a test interrupts would, too.
tests=(env --default-signal=INT "$venv/bin/python" -m pytest -o "cache_dir=$cache/tools/pytest" ${CI:+--durations=60})
status=0
if (($#)); then
  "${tests[@]}" "$@" || status=$?
else
  run ruff check
  run ruff format --check
  # The types are checked beside the tests, which mostly wait.
  types=$(mktemp) collected=$(mktemp)
  {
    run mypy &&
      run mypy tests/lab tests/vm/guest.py tests/vm/marker.py &&
      run mypy --follow-imports silent -p security.fuzz -p security.privileges -p tests.mutants -p tests.deploy -p tests.soak \
        -p tests.matrix
  } >"$types" 2>&1 &
  # Several processes take the next file from one queue. So those with the longest tests come first, and those with the
  # shortest come last.
  first=(tests/vm tests/sim tests/e2e) last=(tests/architecture tests/golden tests/unit)
  for directory in $(find tests -name 'test_*.py' -not -path 'tests/deploy/*' | cut -d/ -f1-2 | sort -u); do
    [[ " ${first[*]} ${last[*]} " == *" $directory "* ]] || first+=("$directory")
  done
  # Tests of daemons often wait, so there are two processes for each processor. With three, Go nodes timed out in one
  # of two complete runs.
  queue=(--numprocesses $(($(nproc) * 2)) --dist loadgroup --no-loadscope-reorder)
  # One process compiles the tests first. Otherwise each of them would. It also shows that one process can import all
  # tests, as dist/test-nightly.sh does.
  "${tests[@]}" --collect-only -qq tests >"$collected" || { status=$? && cat "$collected"; }
  # All processes must find the same tests in the same order, also if the parameters of a test are a set.
  PYTHONHASHSEED=0 "${tests[@]}" "${queue[@]}" "${first[@]}" "${last[@]}" || status=$?
  wait $! || status=$?
  cat "$types"
  rm "$types" "$collected"
  say "NOT RUN: tests/deploy (installing and containers, on real systemds and engines). Run it: sudo dist/test-deploy.sh"
  say "NOT RUN: tests/matrix (each guide through reboots and other events). Run it: sudo dist/test-matrix.sh"
fi
if ((EUID != 0)); then
  say "NOT ROOT: every test marked 'root' or 'vm' was skipped (namespaces, real uids, /dev/net/tun, a guest)." \
    "Run them: sudo dist/test.sh"
fi
exit "$status"
