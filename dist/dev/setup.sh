# shellcheck shell=bash
# Helpers for the test and demo scripts: install missing Debian packages, and create a virtual environment with wesher
# from this checkout. The environment lives elsewhere, because tests run processes as users who may be unable to read
# the checkout. Callers must `set -euo pipefail`, then run `install_packages` and `make_venv` with `run`, `dev`, `bench`
# or `lowest` (the oldest dependencies that pyproject.toml allows).
umask 022
checkout=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
# shellcheck source=dist/dev/apt.sh
source "$checkout/dist/dev/apt.sh"
cache=/var/cache/wesher
python=/usr/bin/python3 # not the one in PATH, which other users may not be allowed to run
packages=(
  wireguard-go wireguard-tools iproute2 iputils-ping procps util-linux # programs for wesher and the tests
  openssh-client sudo                                                  # for the owner's commands
  python3 python3-venv ca-certificates xz-utils                        # for the virtual environment and build.sh
  python3-prctl libseccomp2                                            # linked into the venv; loaded by pyseccomp
)

say() { echo "$(basename "$0"): $*" >&2; }

# Unless this is root, run the calling script again with sudo and without arguments. Fail if the user can't use sudo.
become_root() {
  local name settings=()
  ((EUID != 0)) || return 0
  command -v sudo >/dev/null || return 1
  say "using sudo, to install packages and create network namespaces"
  sudo true || return 1
  for name in ${CI:+CI} "${!WESHER_@}"; do settings+=("$name=${!name}"); done
  exec sudo env "${settings[@]}" bash "$0"
}

install_packages() {
  local missing
  mapfile -t missing < <(missing_packages "${packages[@]}")
  ((${#missing[@]})) || return 0
  say "installing ${missing[*]}"
  apt_get update
  apt_get install -y --no-install-recommends "${missing[@]}"
}

# Print the lowest version of each dependency that pyproject.toml allows, for pip.
list_lowest_versions() {
  "$python" -I -c 'import re, sys, tomllib
for line in tomllib.load(open(sys.argv[1], "rb"))["project"]["dependencies"]:
    print(re.sub(r">=([0-9.]+).*", r"==\1", line))' "$checkout/pyproject.toml"
}

# Print two hashes. A change in the first means reinstalling the dependencies; in the second, only wesher itself.
fingerprint() {
  local dependencies='import sys, tomllib
project = tomllib.load(open("pyproject.toml", "rb"))["project"]
print(sys.version, project["dependencies"], project["optional-dependencies"])'
  (
    cd "$checkout" || exit
    "$python" -I -c "$dependencies" | sha256sum | cut -c1-16
    find wesher privhelper pyproject.toml -type f -not -path '*/__pycache__/*' -print0 | LC_ALL=C sort -z |
      xargs -0 sha256sum | sha256sum | cut -c1-16
  ) | paste -sd ' '
}

# Print the path of the lock file called $1. Only its owner can open it, because flock(2) needs nothing but an open
# file, so any user could otherwise block root's run forever.
lock_file() {
  (umask 077 && mkdir -p "$cache/locks" && : >>"$cache/locks/$1")
  echo "$cache/locks/$1"
}

# Set $venv to the environment `run`, `dev`, `bench` or `lowest`, building it if necessary. Its fingerprint is in the
# file `complete`, which is removed first and written last so that an unfinished environment gets rebuilt. File
# descriptor 9 holds a shared lock while the caller runs, to keep other runs from changing the environment.
make_venv() {
  local variant=$1 wanted lock
  venv=$cache/$variant
  mkdir -p "$cache"
  lock=$(lock_file "$variant")
  exec 9>>"$lock"
  while :; do
    wanted=$(fingerprint)
    flock --shared 9
    if [[ $(cat "$venv/complete" 2>/dev/null || true) == "$wanted" ]]; then
      return 0
    fi
    if ! flock --exclusive --nonblock 9; then
      say "waiting for another run to finish with $venv"
      flock --exclusive 9
    fi
    if [[ $(cat "$venv/complete" 2>/dev/null || true) != "$wanted" ]]; then
      build_venv "$variant" "$wanted"
    fi
  done
}

build_venv() {
  local variant=$1 wanted=$2 work=$cache/$1.build installed kept=
  installed=$(cat "$venv/complete" 2>/dev/null || true)
  [[ ${installed% *} != "${wanted% *}" ]] || kept=yes
  rm -rf "$venv/complete" "$work"
  mkdir -p "$work/source/.git" "$work/tmp" # because of .git, the build ignores the .gitignore of parent directories
  local -x TMPDIR=$work/tmp
  local pip=("$venv/bin/python" -I -m pip -qq --no-cache-dir --disable-pip-version-check) wheel constraints=()
  if [[ $kept ]]; then
    say "updating $venv"
  else
    say "creating $venv"
    rm -rf "$venv"
    "$python" -I -m venv "$venv"
    # PyPI has only the source of python-prctl, which needs a compiler. With these links, pip counts it as installed.
    ln -s /usr/lib/python3/dist-packages/*prctl* "$venv"/lib/python3*/site-packages
  fi
  # built from a copy, so that nothing is left in the checkout
  cp -r "$checkout"/{wesher,privhelper,pyproject.toml,README.md} "$work/source"
  "${pip[@]}" wheel --no-deps --wheel-dir "$work" "$work/source"
  wheel=$(echo "$work"/wesher-*.whl)
  case $variant in
    dev) wheel+='[dev]' ;;
    bench) wheel+='[dev,figures]' ;;
    lowest)
      wheel+='[dev]'
      list_lowest_versions >"$work/lowest"
      constraints=(--constraint "$work/lowest")
      ;;
  esac
  "${pip[@]}" install "${constraints[@]}" ${kept:+--no-deps --force-reinstall} "$wheel"
  chmod -R a+rX,go-w "$venv"
  rm -rf "$work"
  echo "$wanted" >"$venv/complete.new"
  mv "$venv/complete.new" "$venv/complete"
}
