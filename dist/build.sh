#!/usr/bin/env bash
# dist/build.sh [OPTION]... [amd64] [arm64] [run] [deb] [rpm] [sources] [inputs] [wireguard-go]
#
# Build the release files, by default for both architectures and in every format. They all hold the same directory,
# which contains Debian's Python, C library and loader, and so needs nothing from a host but its kernel. The script
# installs the few tools that it needs, through sudo. Otherwise it needs no root, compiler or emulator, and the same
# sources and inputs give the same bytes. With `inputs`, it only downloads the inputs, and with `wireguard-go`, it only
# builds that program. The inputs include Go, whose output is cached in ~/.cache/wesher, or /var/cache/wesher for root.
#
#   --output DIR    output directory (default: dist/out)
#   --inputs DIR    use the Debian packages and wheels in DIR; if it has none, download the newest
#   --number N      the build number (default: the number of commits since the version last changed, plus one)
#   --mirror URL    a Debian mirror (default: the one that this host's apt uses)
#   --sign KEY      sign SHA256SUMS with this SSH key, or with the one in ssh-agent whose public key is in this file
set -euo pipefail
umask 022
unset CDPATH
export LC_ALL=C.UTF-8
checkout=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)
# shellcheck source=dist/dev/debian.sh
source "$checkout/dist/dev/debian.sh"

suite=trixie python=python3.13 go_version=1.24
# The last of these is wireguard-go's source, with Debian's patches applied.
go_debs=("golang-$go_version"-{go,src} golang-golang-x-{crypto,net,sys}-dev golang-golang.zx2c4-wireguard-dev)
debs=(
  "$python-minimal" "lib$python-minimal" "lib$python-stdlib" python3-prctl
  libc6 libgcc-s1 gcc-14-base libcap2 libexpat1 libffi8 libseccomp2 zlib1g
  libssl3t64 libzstd1 libsqlite3-0 # only because pyroute2 imports ssl and sqlite3
)
libraries=(
  libc.so.6 libm.so.6 libdl.so.2 libpthread.so.0 librt.so.1 libgcc_s.so.1 libcap.so.2 libexpat.so.1 libffi.so.8
  libseccomp.so.2 libz.so.1 libssl.so.3 libcrypto.so.3 libzstd.so.1 libsqlite3.so.0
)
# Without _hashlib, Python uses its own hash functions, and the agent never loads Debian's OpenSSL. The _codecs modules
# look unused too, but without them Python doesn't start in a locale such as ja_JP.EUC-JP.
unused_modules=(
  test pydoc_data pydoc.py _pyrepl dbm curses venv wsgiref xmlrpc doctest.py pdb.py turtle.py sitecustomize.py
  EXTERNALLY-MANAGED 'lib-dynload/'{'_*test*','xx*','_interp*','_hashlib*'}
)
declare -A machines=([amd64]=x86_64 [arm64]=aarch64)
summary="Encrypted WireGuard mesh without a central server"

fail() {
  echo "build.sh: $*" >&2
  exit 1
}
git() { command git -c safe.directory="$checkout" -C "$checkout" "$@"; }
is_clone() { [[ -e $checkout/.git ]] && git rev-parse --quiet --verify HEAD >/dev/null 2>&1; }
wants() { [[ " ${formats[*]} " == *" $1 "* ]]; }

read_arguments() {
  output=$checkout/dist/out inputs=$work/inputs number='' mirror='' signing_key='' architectures=() formats=()
  while (($#)); do
    case $1 in
      --output | --inputs | --number | --mirror) printf -v "${1#--}" %s "${2-}" && shift ;;
      --sign) signing_key=$(realpath -m -- "${2:-.}") && shift ;;
      amd64 | arm64) architectures+=("$1") ;;
      run | deb | rpm | sources | inputs | wireguard-go) formats+=("$1") ;;
      -h | --help) sed -n '2,14s/^# \?//p' "$0" && exit ;;
      *) fail "unknown argument $1; see $0 --help" ;;
    esac
    shift || fail "the last option needs a value; see $0 --help"
  done
  ((${#architectures[@]})) || architectures=(amd64 arm64)
  ((${#formats[@]})) || formats=(run deb rpm sources)
  [[ $number =~ ^([1-9][0-9]*)?$ ]] || fail "--number must be a positive integer"
  mkdir -p "$output" "$inputs" 2>/dev/null || fail "cannot create $output or $inputs"
  output=$(realpath "$output") inputs=$(realpath "$inputs")
}

check_host() {
  local needed=(patch patchelf python3-venv xz-utils ca-certificates debian-archive-keyring) missing
  command -v apt-get >/dev/null ||
    fail "building requires Debian or Ubuntu; to build in a container, see docs/reference/installation.md"
  ! wants rpm || needed+=(rpm)
  [[ ! -e $checkout/.git ]] || command -v git >/dev/null || needed+=(git) # for the build number
  [[ -z $signing_key ]] || needed+=(openssh-client)
  missing=$(missing_packages "${needed[@]}" | paste -sd ' ')
  if [[ $missing ]]; then
    echo "build.sh: installing $missing" >&2
    { apt_get_as_root update && apt_get_as_root install -y --no-upgrade --no-install-recommends "${needed[@]}"; } ||
      fail "cannot install them; as root, run: apt-get install $missing"
  fi
  host_architecture=$(dpkg --print-architecture)
  [[ ${machines[$host_architecture]-} ]] || fail "building requires an amd64 or arm64 host"
  [[ -z $signing_key ]] || ssh-keygen -l -f "$signing_key" &>/dev/null || fail "$signing_key is not an SSH key"
}

name_release() {
  version=$(sed -n 's/^VERSION = "\(.*\)"$/\1/p' "$checkout/wesher/version.py")
  # The installer and the Ansible role recognize and sort only these two forms.
  [[ $version =~ ^[0-9]+\.[0-9]+\.[0-9]+(rc[0-9]+)?$ ]] || fail "the version must look like 1.2.3 or 1.2.3rc1"
  package_version=${version/rc/\~rc} # without the tilde, dpkg and rpm would sort 1.0.0rc1 after 1.0.0
  if is_clone; then
    : "${number:=$(($(git rev-list --count "$(git log -1 --format=%H -G'^VERSION =' -- wesher/version.py)..") + 1))}"
    : "${SOURCE_DATE_EPOCH:=$(git log -1 --format=%ct)}"
  fi
  : "${number:=1}" "${SOURCE_DATE_EPOCH:=$(stat -c %Y "$checkout/pyproject.toml")}"
  export SOURCE_DATE_EPOCH
  release=$version-$number home=/opt/wesher/$version-$number
  ((${#release} <= 16)) || fail "$release is longer than the 16 characters that a node can advertise; lower --number"
}

# --- inputs

# apt_for ARCH ARGUMENTS: run apt-get on package lists of our own. It checks Debian's signatures.
apt_for() {
  local state=$work/apt-$1 keyring=/usr/share/keyrings/debian-archive-keyring.gpg options
  options=(
    -qq -o Dir::State::Lists="$state" -o Dir::State::Status=/dev/null -o Dir::Cache="$state"
    -o Dir::Etc::SourceList="$state.list" -o Dir::Etc::SourceParts=- -o Dir::Etc::PreferencesParts="$state/partial"
    -o APT::Architecture="$1" -o APT::Architectures="$1" -o Acquire::Languages=none -o APT::Sandbox::User=root
  )
  if [[ ! -d $state ]]; then
    mkdir -p "$state/partial"
    [[ $mirror || $(debian_sources "$suite") ]] || apt_get_as_root update || true # a new machine has no lists yet
    # The main archive goes first, because the security archive also lists some sources that it may not serve.
    if [[ $mirror ]]; then
      printf 'deb %s main\n' "$mirror $suite" "${mirror%/}-security $suite-security"
    else
      debian_sources "$suite" ||
        fail "no Debian mirror found in apt's sources; run apt-get update as root, or on Ubuntu pass --mirror URL"
    fi | sort -k3 | sed "s|^deb |&[signed-by=$keyring] |; p; s/^deb /deb-src /" >"$state.list"
    apt-get "${options[@]}" --error-on=any update
  fi
  apt-get "${options[@]}" "${@:2}" >/dev/null
}

download() {
  local new=$inputs/$1.new platforms=(--platform "manylinux2014_${machines[$1]}") minor
  [[ ! -d $inputs/$1 ]] || return 0
  rm -rf "$new" && mkdir "$new" && cd "$new"
  apt_for "$1" download "${debs[@]}" "${go_debs[@]}"
  for minor in {17..36}; do platforms+=(--platform "manylinux_2_${minor}_${machines[$1]}"); done
  [[ -d $work/venv ]] || /usr/bin/python3 -I -m venv "$work/venv"
  "$work/venv/bin/pip" -qq --disable-pip-version-check download --require-hashes --no-deps --only-binary :all: \
    "${platforms[@]}" --python-version "${python#python}" -r "$checkout/dist/requirements.txt"
  cd "$work" && mv "$new" "$inputs/$1"
}

download_sources() {
  local new=$inputs/sources.new architecture file sources=()
  [[ ! -d $inputs/sources ]] || return 0
  for architecture in "${architectures[@]}"; do
    for file in "$inputs/$architecture"/*.deb; do
      # shellcheck disable=SC2016 # dpkg's variables
      sources+=("$(dpkg-deb --show --showformat '${source:Package}=${source:Version}' "$file")")
    done
  done
  mkdir -p "$new" && cd "$new"
  apt_for "$host_architecture" source --only-source --download-only "${sources[@]}" ||
    fail "the mirror is missing some source packages; pass a different --mirror, or skip the sources: $0 run deb rpm"
  cd "$work" && mv "$new" "$inputs/sources"
}

# --- wireguard-go

# compile_wireguard_go ARCH FILE: build a static program. Go is only unpacked, and sees none of this host's settings.
compile_wireguard_go() {
  local root=$work/go package=golang.zx2c4.com/wireguard file version
  local source=$root/usr/share/gocode/src/$package
  if [[ ! -d $root ]]; then
    for file in "$inputs/$host_architecture"/golang-*.deb; do dpkg-deb --extract "$file" "$root"; done
    for file in "$checkout"/dist/release/wireguard-go/*.patch; do
      patch --quiet --force --fuzz=0 --strip=1 --directory="$source" <"$file" || fail "$file no longer applies"
    done
    # The launcher looks for the suffix, and only then allows UDP batches.
    version=$(dpkg-deb --field "$inputs/$host_architecture"/golang-*-wireguard-dev_*.deb Version)
    printf 'package main\n\nconst Version = "%s+wesher"\n' "${version%-*}" >"$source/version.go"
  fi
  env -i -C "$source" GOARCH="$1" GOPATH="$root/usr/share/gocode" GOCACHE="$root/cache" GOTMPDIR="$root" \
    GO111MODULE=off CGO_ENABLED=0 "$root/usr/lib/go-$go_version/bin/go" \
    build -trimpath -buildvcs=false -ldflags='-s -w -buildid=' -o "$2"
}

# provide_wireguard_go ARCH FILE: compiling takes a minute, so cache the result under a hash of all that goes into it.
provide_wireguard_go() {
  local cache=/var/cache/wesher/wireguard-go packages=("$inputs/$host_architecture"/golang-*.deb) hash cached
  [[ -e ${packages[0]} ]] || fail "$inputs has no Go; pass an empty directory as --inputs"
  ((EUID == 0)) || cache=${XDG_CACHE_HOME:-${HOME:-$work}/.cache}/wesher/wireguard-go
  { mkdir -p "$cache" 2>/dev/null && [[ -O $cache && -w $cache ]]; } || cache=$work
  hash=$(declare -f compile_wireguard_go | cat - "${packages[@]}" "$checkout"/dist/release/wireguard-go/*.patch | sha256sum)
  cached=$cache/$1-${hash%% *}
  (umask 077 && : >>"$cached.lock")
  {
    flock 9
    if [[ ! -e $cached ]]; then
      compile_wireguard_go "$1" "$2"
      cp "$2" "$cached.new"
      sync "$cached.new"
      mv "$cached.new" "$cached"
    fi
  } 9<"$cached.lock"
  install "$cached" "$2"
}

# --- the directory of a release, which is $work/ARCH until it is packed

add_runtime() {
  local tree=$work/$1 debian=$work/$1.debian loader file name
  mkdir -p "$tree"/{bin,lib/packages}
  for file in "$inputs/$1"/*.deb; do [[ ${file##*/} == golang-* ]] || dpkg-deb --extract "$file" "$debian"; done
  loader=$(basename "$(patchelf --print-interpreter "$debian/usr/bin/$python")")
  for name in "$loader" "${libraries[@]}"; do cp "$debian/usr/lib/${machines[$1]}-linux-gnu/$name" "$tree/lib"; done
  chmod 755 "$tree/lib/$loader"
  cp "$debian/usr/bin/$python" "$tree/bin/python"
  # Unlike a RUNPATH, an RPATH also applies to the modules that Python loads. In any other order, patchelf 0.18 gives
  # Python overlapping segments, and it crashes.
  patchelf --force-rpath --set-rpath "$home/lib" "$tree/bin/python"
  patchelf --set-interpreter "$home/lib/$loader" "$tree/bin/python"
  cp -r "$debian/usr/lib/$python" "$tree/lib"
  # shellcheck disable=SC2048,SC2086 # patterns
  (cd "$tree/lib/$python" && rm -rf ${unused_modules[*]})
  for file in "$tree/lib/$python"/lib-dynload/*.so; do
    [[ -z $(list_missing_libraries "$tree" "$file") ]] || rm "$file"
  done
  for file in "$inputs/$1"/*.whl; do /usr/bin/python3 -I -m zipfile --extract "$file" "$tree/lib/packages"; done
  cp -r "$debian"/usr/lib/python3/dist-packages/*prctl* "$tree/lib/packages"
  (cd "$checkout" && find wesher privhelper -regex '.*\.\(py\|html\|css\)' -exec cp --parents -t "$tree/lib/packages" {} +)
  sed -i "s/^VERSION = .*/VERSION = \"$release\"/" "$tree/lib/packages/wesher/version.py"
  printf '%s\n' "../lib/$python" "../lib/$python/lib-dynload" ../lib/packages >"$tree/bin/python._pth" # all of sys.path
}

# list_missing_libraries TREE FILE: print the libraries that FILE would load from the host.
list_missing_libraries() {
  local name
  for name in $(patchelf --print-needed "$2"); do [[ -e $1/lib/$name ]] || echo "$name"; done
}

# Each line of PACKAGES is NAME VERSION SOURCE SOURCE-VERSION, and the license is in licenses/SOURCE.
add_licenses() {
  local licenses=$work/$1/licenses file name version source source_version
  mkdir "$licenses"
  cp "$checkout/dist/release/copyright" "$licenses/README"
  cp "$checkout/LICENSE" "$licenses/wesher"
  cp /usr/share/common-licenses/{Apache-2.0,GPL-2,GPL-3,LGPL-2.1} "$licenses"
  for file in "$inputs/$1"/golang-*_all.deb; do
    dpkg-deb --fsys-tarfile "$file" | tar -xC "$work/$1.debian" ./usr/share/doc
  done
  {
    for file in "$inputs/$1"/*.deb; do
      # shellcheck disable=SC2016 # dpkg's variables
      dpkg-deb --show --showformat '${Package} ${Version} ${source:Package} ${source:Version}\n' "$file"
    done | while read -r name version source source_version; do
      file=$work/$1.debian/usr/share/doc/$name/copyright
      [[ ! -e $file ]] || cp "$file" "$licenses/$source"
      echo "$name $version $source $source_version"
    done
    for file in "$work/$1"/lib/packages/*.dist-info; do
      IFS=- read -r name version < <(basename "$file" .dist-info)
      find "$file" -type f \( -iname 'LICEN[CS]E*' -o -name 'COPYING*' \) -print0 | sort -z |
        xargs -0r cat >"$licenses/$name"
      [[ -s $licenses/$name ]] || fail "the $name wheel has no license file"
      echo "$name $version $name $version"
    done
  } >"$licenses/PACKAGES"
}

# Run the bundled Python of this host's architecture, which isn't at its final path yet.
run_python() {
  local tree=$work/$host_architecture
  "$(echo "$tree"/lib/ld-linux*)" --inhibit-rpath '' --library-path "$tree/lib" "$tree/bin/python" -IB "$@"
}

# The `system` directory holds the files that the installer copies to the same paths under /.
add_wesher() {
  local tree=$work/$1 usr=$work/$1/system/usr row name variable
  for row in wesher:wesher.cli.main wesher-owner:wesher.owner.main wesher-privhelper:wesher.launcher.helper_service; do
    printf '#!%s/bin/python -IB\nfrom %s import main\n\nmain()\n' "$home" "${row#*:}" >"$tree/bin/${row%:*}"
    chmod 755 "$tree/bin/${row%:*}"
  done
  { sed "s/@RELEASE@/$release/; s/@MACHINE@/${machines[$1]}/" "$checkout/dist/release/header.sh" &&
    printf '#%079d\n' {1..200} && echo '#archive'; } >"$tree/header.sh"
  install -m 755 "$checkout/dist/release/take-over.sh" "$tree"
  install -m 644 "$checkout"/dist/{release/purge.sh,systemd/default} "$tree"
  print_obstacles | install -m 644 /dev/stdin "$tree/obstacles.sh"
  for row in sysusers tmpfiles modules-load; do
    install -Dm 644 "$checkout/dist/systemd/$row.conf" "$usr/lib/$row.d/wesher.conf"
  done
  install -Dm 644 -t "$usr/lib/systemd/system" "$checkout"/dist/systemd/*.{path,service,socket}
  install -Dm 644 "$checkout/dist/systemd/placeholder.network" "$usr/lib/systemd/network/00-wesher-dns.network"
  install -Dm 644 "$checkout/dist/systemd/preset" "$usr/lib/systemd/system-preset/90-wesher.preset"
  install -Dm 644 "$checkout/dist/systemd/needrestart.conf" "$tree/system/etc/needrestart/conf.d/wesher.conf"
  install -Dm 644 -t "$usr/lib/wesher" "$checkout"/dist/systemd/{await-mounts,guard-rules,redirect-443}
  install -Dm 644 -t "$usr/share/doc/wesher/examples" "$checkout"/dist/systemd/drop-ins/*
  install -m 644 "$checkout/dist/release/copyright" "$usr/share/doc/wesher"
  # The pages that messages cite.
  (cd "$checkout" && cp --parents -t "$usr/share/doc/wesher" docs/*.md docs/{guides,reference}/*.md)
  mkdir -p "$usr/share/man/man1"
  run_python "$checkout/dist/dev/manpages.py" "$usr/share/man/man1"
  gzip -9n "$usr"/share/man/man1/*
  for name in wesher wesher-owner; do
    variable=_${name^^}_COMPLETE
    for row in "bash:bash-completion/completions/$name" "fish:fish/vendor_completions.d/$name.fish" \
      "zsh:zsh/site-functions/_$name" "zsh:zsh/vendor-completions/_$name"; do # Debian's zsh looks in the second
      (export "${variable/-/_}=${row%:*}_source" && run_python "$tree/bin/$name") |
        install -Dm 644 /dev/stdin "$usr/share/${row#*:}"
    done
  done
}

finish_tree() {
  local tree=$work/$1 file missing id
  run_python -m compileall -q --invalidation-mode unchecked-hash -s "$tree" -p "$home" "$tree/lib"
  while read -r file; do
    missing=$(list_missing_libraries "$tree" "$file")
    [[ -z $missing ]] || fail "${file#"$tree"/} needs $missing, which is not bundled; add it to this script's tables"
  done < <(echo "$tree/bin/python" && find "$tree/lib" -name '*.so' -o -name '*.so.*')
  id=$(cd "$tree" && find . -type f -print0 | sort -z | xargs -0 sha256sum | sha256sum)
  echo "${id%% *}" >"$tree/build-id"
  chmod -R a+rX,u+w,go-w,a-s "$tree"
}

check_imports() {
  run_python - <<'PYTHON'
import importlib, pkgutil
for package in map(importlib.import_module, ("privhelper", "wesher")):
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
PYTHON
}

# --- the files

archive() {
  tar --create --format=gnu --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner "$@"
}

pack_run() {
  { cat "$work/$1/header.sh" && archive -C "$work/$1" . | gzip -n; } | install /dev/stdin "$2"
}

# lay_out_package ARCH FORMAT: fill $work/root. A package owns the link `current` and the units too, so that they
# change along with the directory, even if the machine reboots before the package is configured.
lay_out_package() {
  rm -rf "$work/root" && mkdir -p "$work"/root/{usr/bin,opt/wesher} && cd "$work/root"
  cp -a "$work/$1" ".$home"
  cp -a "$work/$1/system/." .
  ln -s "$release" opt/wesher/current
  ln -s /opt/wesher/current/bin/wesher{,-owner,-privhelper} usr/bin
  echo "$2" >opt/wesher/package
  find . -exec touch --no-dereference --date "@$SOURCE_DATE_EPOCH" {} +
}

# Print the script that runs before a package in the format $1 is unpacked.
print_preinst() {
  sed "s/@FORMAT@/$1/" "$checkout/dist/release/preinst.sh"
  print_obstacles
}

# Print the script that decides whether an upgrade may begin, with the Python that it runs.
print_obstacles() {
  sed -e "/^@CHECK_GATEWAY@\$/{r $checkout/wesher/common/policy/implied.py" \
    -e "r $checkout/dist/release/check-gateway.py" -e 'd}' "$checkout/dist/release/obstacles.sh"
}

pack_deb() {
  lay_out_package "$1" deb
  mkdir DEBIAN
  cat >DEBIAN/control <<TEXT
Package: wesher
Version: $package_version-$number
Architecture: $1
Maintainer: wesher's authors <wesher@wesher.invalid>
Installed-Size: $(find . -type f -printf '%s\n' | awk '{ kib += int(($1 + 1023) / 1024) } END { print kib }')
Recommends: libseccomp2, iputils-ping, nftables, openssh-client, wireguard-tools
Section: net
Priority: optional
Description: $summary
 This package is distributed under the GPL 3; see its copyright file.
TEXT
  script() { printf '#!/bin/sh\nset -e\n%s\n' "$2" | install /dev/stdin "DEBIAN/$1"; }
  script preinst "$(print_preinst deb)"
  script postinst "[ \$1 != configure ] || $home/bin/wesher service install --package"
  # If no other package owns /opt, dpkg deletes it along with the last file there, and a symbolic link in any case.
  script prerm "[ \$1 = remove ] || exit 0
[ ! -e $home/bin/wesher ] || $home/bin/wesher service remove
[ ! -L /opt ] || cp -PT /opt /.opt.wesher"
  script postrm "[ ! -L /.opt.wesher ] || mv -T /.opt.wesher /opt
mkdir -p /opt
[ ! -d /run/systemd/system ] || systemctl daemon-reload
[ \$1 = purge ] || exit 0
$(<"$checkout/dist/release/purge.sh")"
  dpkg-deb --root-owner-group -Zgzip -z6 --build . "$2" >/dev/null
}

pack_rpm() {
  lay_out_package "$1" rpm
  cat >"$work/spec" <<TEXT
Name: wesher
Version: $package_version
Release: $number
Summary: $summary
License: GPL-3.0-or-later
AutoReqProv: no
Recommends: iputils, nftables, wireguard-tools
%description
$(<"$checkout/dist/release/copyright")
%install
cp -a $work/root/. %{buildroot}
%pre
$(print_preinst rpm | sed s/%/%%/g)
%post
$home/bin/wesher service install --package
%preun
[ \$1 != 0 ] || [ ! -e $home/bin/wesher ] || $home/bin/wesher service remove
%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload
%files
/opt/wesher
$(find etc/* usr/lib/* usr/share/{doc/wesher,bash-completion,fish,zsh} -type d -printf '%%dir /%p\n' | sort)
$(find etc usr ! -type d -printf '/%p\n' | sort)
TEXT
  rpmbuild --quiet -bb --target "${machines[$1]}-linux" -D "_topdir $work/rpm" -D "_dbpath $work/rpm" \
    -D "_rpmdir ${2%/*}" -D "_rpmfilename ${2##*/}" -D '__os_install_post %{nil}' -D '_build_id_links none' \
    -D '_binary_payload w6.gzdio' -D '_buildhost wesher' -D 'use_source_date_epoch_as_buildtime 1' \
    -D 'clamp_mtime_to_source_date_epoch 1' "$work/spec" &>"$work/log" || fail "rpmbuild failed: $(<"$work/log")"
}

# The GPL and LGPL oblige us to offer sources. The other inputs are included because Debian deletes old packages.
pack_sources() {
  local top=$work/wesher-$release-sources
  mkdir -p "$top"/{wesher,inputs} && cd "$checkout"
  if is_clone; then git ls-files -z; else find . -type f ! -path './dist/out/*' ! -name '*.pyc' -print0; fi |
    xargs -0 cp --parents -t "$top/wesher"
  cp -r "${architectures[@]/#/$inputs/}" "$inputs/sources" "$top/inputs"
  echo "To reproduce this release, run: wesher/dist/build.sh --inputs inputs --number $number ${architectures[*]}" \
    >"$top/README"
  archive --mode=a+rX,u+w,go-w -C "$work" "${top##*/}" >"$1"
}

# The namespace keeps this signature apart from any other that the key makes, such as an owner's.
sign_checksums() {
  local command=(ssh-keygen -q -Y sign -n wesher-release -f "$signing_key" "$output/SHA256SUMS")
  "${command[@]}" || fail "the files are built, but not signed; to try again, run: ${command[*]@Q}"
}

main() {
  local architecture format
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  read_arguments "$@"
  check_host
  name_release
  mkdir "$work/out"
  for architecture in $(printf '%s\n' "$host_architecture" "${architectures[@]}" | sort -u); do
    download "$architecture"
    wants inputs || wants wireguard-go || add_runtime "$architecture"
  done
  ! wants sources || download_sources
  ! wants inputs || exit 0
  if wants wireguard-go; then
    for architecture in "${architectures[@]}"; do
      provide_wireguard_go "$architecture" "$output/wireguard-go-$architecture"
    done
    exit
  fi
  for architecture in "${architectures[@]}"; do
    provide_wireguard_go "$architecture" "$work/$architecture/bin/wireguard-go"
    add_licenses "$architecture"
    add_wesher "$architecture"
    finish_tree "$architecture"
    for format in run deb rpm; do
      ! wants $format || "pack_$format" "$architecture" "$work/out/wesher-$release-$architecture.$format"
    done
  done
  check_imports
  ! wants sources || pack_sources "$work/out/wesher-$release-sources.tar"
  cd "$work/out"
  run_python "$checkout/dist/owner/backend.py" .
  sha256sum -- * | tee "$work/SHA256SUMS" # not here, where the glob could pick it up
  rm -f "$output/SHA256SUMS.sig" # from an earlier build
  mv -- * "$work/SHA256SUMS" "$output"
  [[ -z $signing_key ]] || sign_checksums
}
main "$@"
