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
((EUID == 0)) || cache=${XDG_CACHE_HOME:-${HOME:-/nonexistent}/.cache}/wesher
locked=$checkout/dist/dev/constraints.txt
python=/usr/bin/python3 # not the one in PATH, which other users may not be allowed to run
packages=(
  wireguard-go wireguard-tools iproute2 iputils-ping procps util-linux # programs for wesher and the tests
  openssh-client sudo                                                  # for the owner's commands
  uidmap                                                               # for a later demo without root
  python3 python3-venv ca-certificates xz-utils                        # for the virtual environment and build.sh
  python3-prctl libseccomp2                                            # linked into the venv; loaded by pyseccomp
)

# The program that shows a package to be installed, if there is no apt to ask.
declare -A programs=(
  [wireguard-go]=wireguard-go [wireguard-tools]=wg [iproute2]=ip [iputils-ping]=ping [procps]=ps [util-linux]=nsenter
  [openssh-client]=ssh-keygen [nftables]=nft [iptables]=iptables [strace]=strace [uidmap]=newuidmap [hostname]=hostname
)

say() { echo "$(basename "$0"): $*" >&2; }

# Unless this is root, run the calling script again with sudo and these arguments. Fail if the user can't use sudo.
become_root() {
  local name settings=()
  ((EUID != 0)) || return 0
  command -v sudo >/dev/null || return 1
  say "using sudo, to install packages and create network namespaces"
  sudo true || return 1
  for name in ${CI:+CI} "${!WESHER_@}"; do settings+=("$name=${!name}"); done
  exec sudo env "${settings[@]}" bash "$0" "$@"
}

# Install $packages. That takes root and apt, so without apt, only name the programs that are missing.
install_packages() {
  local missing
  if ! command -v apt-get >/dev/null; then
    missing=$(list_missing_programs "${packages[@]}")
    [[ -z $missing ]] || say "there is no apt to install these with, so whatever needs them can't run: $missing"
    return 0
  fi
  mapfile -t missing < <(missing_packages "${packages[@]}")
  ((${#missing[@]})) || return 0
  say "installing ${missing[*]}"
  apt_get update
  apt_get install -y --no-install-recommends "${missing[@]}"
}

# Install Kubernetes and Compose into the cache, and add them to PATH. That takes micromamba. Kubernetes 1.35 no longer
# starts with cgroups v1, and Compose 5 refuses Debian 13's buildx.
install_kubernetes() {
  install_from_conda cluster kubernetes-{server,node,client}=1.34 etcd coredns docker-compose=2.39
}

# Install the packages $2... into the directory $1 of the cache, and add their programs to the PATH.
install_from_conda() {
  local prefix=$cache/$1
  shift
  if [[ ! -e $prefix/complete ]]; then
    if ! command -v micromamba >/dev/null; then
      say "$1 comes from conda-forge, so its tests can't run without micromamba: https://mamba.readthedocs.io"
      return 0
    fi
    say "installing $*"
    rm -rf "$prefix"
    micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "$@"
    touch "$prefix/complete"
  fi
  export PATH=$PATH:$prefix/bin
}

# Print those of the given packages whose program is missing, on one line.
list_missing_programs() {
  local package
  for package; do
    [[ -z ${programs[$package]-} ]] || PATH=$PATH:/usr/sbin:/sbin command -v "${programs[$package]}" >/dev/null ||
      echo "$package"
  done | paste -sd ' '
}

# Print what this machine lacks for a virtual environment, on one line and by Debian's names.
list_missing_for_venv() {
  if ! "$python" -I -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null; then
    echo "python3 (3.11 or later, as $python) python3-venv python3-prctl"
    return
  fi
  {
    "$python" -I -c 'import ensurepip' || echo python3-venv
    "$python" -I -c 'import ctypes; ctypes.CDLL("libseccomp.so.2")' || echo libseccomp2
    [[ $(find_system_prctl) ]] || can_build_prctl || echo python3-prctl
  } 2>/dev/null | paste -sd ' '
}

# PyPI has only the source of python-prctl, so the distribution's build is used if there is one. Print its directory.
find_system_prctl() { "$python" -I -c 'import os, prctl; print(os.path.dirname(prctl.__file__))' 2>/dev/null || true; }

can_build_prctl() {
  local headers
  headers=$("$python" -I -c 'import sysconfig; print(sysconfig.get_path("include"))')
  printf '#include <%s>\n' Python.h sys/capability.h | cc -E -I "$headers" - >/dev/null
}

# Print the locked versions for pip, but with the lowest that pyproject.toml allows for wesher's own dependencies.
list_lowest_versions() {
  "$python" -I -c 'import re, sys, tomllib
lowest = dict(re.match(r"(.+)>=([0-9.]+)", line.lower()).groups()
              for line in tomllib.load(open(sys.argv[1], "rb"))["project"]["dependencies"])
print(*map("==".join, lowest.items()), sep="\n")
unlocked = {*lowest, "markdown-it-py"}  # the oldest rich refuses the locked version
print(*(line for line in open(sys.argv[2]) if line.partition("==")[0] not in unlocked), sep="")' \
    "$checkout/pyproject.toml" "$locked"
}

# Print two hashes. A change in the first means reinstalling the dependencies; in the second, only wesher itself.
fingerprint() {
  local dependencies='import sys, tomllib
project = tomllib.load(open("pyproject.toml", "rb"))["project"]
print(sys.version, project["dependencies"], project["optional-dependencies"])'
  (
    cd "$checkout" || exit
    "$python" -I -c "$dependencies" | cat - "$locked" | sha256sum | cut -c1-16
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
  local variant=$1 wanted lock missing
  missing=$(list_missing_for_venv)
  if [[ $missing ]]; then
    say "cannot create a virtual environment; install these packages, or your distribution's equivalents: $missing"
    exit 1
  fi
  if ! mkdir -p "$cache" 2>/dev/null || [[ ! -w $cache ]]; then # a user without a home, as in some containers
    cache=/var/tmp/wesher-$EUID
    mkdir -m 700 "$cache" 2>/dev/null || [[ -O $cache && ! -L $cache ]] || {
      say "cannot create $cache; set XDG_CACHE_HOME to a directory of your own"
      exit 1
    }
  fi
  venv=$cache/$variant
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
  local pip=("$venv/bin/python" -I -m pip -qq --no-cache-dir --disable-pip-version-check) wheel constraints=$locked prctl
  if [[ $kept ]]; then
    say "updating $venv"
  else
    say "creating $venv"
    rm -rf "$venv"
    "$python" -I -m venv "$venv"
    prctl=$(find_system_prctl) # with these links, pip counts it as installed
    [[ -z $prctl ]] || ln -s "$prctl"/*prctl* "$venv"/lib/python3*/site-packages
  fi
  # built from a copy, so that nothing is left in the checkout
  cp -r "$checkout"/{wesher,privhelper,pyproject.toml,README.md} "$work/source"
  "${pip[@]}" wheel --no-deps --wheel-dir "$work" "$work/source"
  wheel=$(echo "$work"/wesher-*.whl)
  case $variant in
    dev) wheel+='[dev]' ;;
    bench) wheel+='[dev,figures]' ;;
    lowest)
      wheel+='[test]' # import-linter refuses the oldest click
      constraints=$work/lowest
      list_lowest_versions >"$constraints"
      ;;
  esac
  "${pip[@]}" install --constraint "$constraints" ${kept:+--no-deps --force-reinstall} "$wheel"
  chmod -R a+rX,go-w "$venv"
  rm -rf "$work"
  echo "$wanted" >"$venv/complete.new"
  mv "$venv/complete.new" "$venv/complete"
}
