#!/bin/sh
# wesher @RELEASE@ for @MACHINE@, with everything it needs to run.
#
#   sudo sh FILE                 install or upgrade
#   sudo sh FILE --take-over     replace an installed Go wesher and stay in its mesh
#   sudo sh FILE ARGUMENTS       install, then run: wesher ARGUMENTS
#   ssh HOST sudo sh <FILE       install on another host
#
# To list the archive that follows this script:  sed '1,/^#archive$/d' FILE | tar -tz

home=/opt/wesher/@RELEASE@
token= # set by `wesher invite --installer`

fail() {
  echo "wesher: error: $*" >&2
  exit 1
}

# In a pipe, $0 is just "sh", and anyone may have left a file of that name in the working directory. The s flag in $-
# indicates a pipe, but only since bash 4.4.
is_read_from_file() {
  case ${0##*/}:$- in sh:* | bash:* | *:*s*) false ;; *) [ -f "$0" ] ;; esac
}

check_host() {
  [ "$(id -u)" = 0 ] || fail "the installer must be run as root; use sudo"
  [ "$(uname -sm)" = "Linux @MACHINE@" ] ||
    fail "this installer is for Linux @MACHINE@, but this host runs $(uname -sm); use the installer for that platform"
  for program in tar gzip; do
    command -v $program >/dev/null || fail "$program is not installed; install it or use wesher's .deb or .rpm"
  done
}

# Unpack the archive on standard input, which must be complete and on disk before it gets its final name.
unpack() {
  for unfinished in /opt/wesher/.new.*; do [ -d "/proc/${unfinished##*.}" ] || rm -rf "$unfinished"; done
  while read -r line && [ "$line" != '#archive' ]; do :; done
  if ! errors=$({ export LC_ALL=C && mkdir -p "$new" && tar -xzf - -C "$new" && [ -s "$new/build-id" ]; } 2>&1); then
    case $errors in
      *'No space'* | *quota* | *'Wrote only'*) fail "the disk is full; free up 110 MB in /opt and try again" ;;
      *Read-only*) fail "/opt is read-only; run wesher in containers instead" ;;
      *) fail "the installer is incomplete or damaged; copy it again" ;;
    esac
  fi
  [ -x "$new/bin/python" ] || fail "/opt is mounted noexec; remove that option from /etc/fstab, remount it and try again"
  if [ ! -e "$home/build-id" ]; then
    rm -rf "$home" # left over from an interrupted removal
    sync -f "$new" 2>/dev/null || sync
    mv "$new" "$home" && new=$home || exit
  elif [ "$(cat "$home/build-id")" != "$(cat "$new/build-id")" ]; then
    fail "$home contains a different build with the same number; rebuild this release with a higher --number"
  fi
}

# Remove what this run has unpacked, unless it has become the installed version. build-id goes first, because it marks a
# directory as complete.
clean_up() {
  [ "${new##*/}" = "$(readlink /opt/wesher/current)" ] || rm -rf "$new/build-id" "$new"
  rmdir /opt/wesher 2>/dev/null || true
}

# An invitation must not replace an existing installation: the inviting node may well run an older version.
has_other_installation() {
  [ -e /opt/wesher/package ] ||
    { [ -e /opt/wesher/current ] && [ "$(readlink /opt/wesher/current)" != "${home##*/}" ]; }
}

install() {
  umask 022
  trap clean_up EXIT
  trap 'exit 1' HUP INT TERM
  echo "Unpacking wesher ${home##*/} ..."
  if is_read_from_file; then unpack <"$0"; else unpack; fi
  "$home/bin/wesher" service install ${take_over:+--take-over} ${token:+--no-hints} ${1:+--no-hints} </dev/null || exit
  clean_up
}

main() {
  PATH=/usr/sbin:/usr/bin:/sbin:/bin new=/opt/wesher/.new.$$ take_over=
  case ${1-} in
    -h | --help) exec sed -n '2,9s/^# \{0,1\}//p; 9q' "$0" ;;
    --take-over) take_over=$1 && shift ;;
  esac
  case ${1-} in *.run) fail "more than one installer was given; specify the one to install by its full name" ;; esac
  check_host
  if [ "$token" ] && has_other_installation; then
    is_read_from_file || cat >/dev/null
    echo "Keeping the installed version of wesher, $(readlink /opt/wesher/current)."
  else
    install "$@"
  fi
  if [ "$token" ]; then
    echo "$token" | /usr/bin/wesher join # echo is a builtin, so the token never appears on a command line
  elif [ $# != 0 ]; then
    exec /usr/bin/wesher "$@"
  fi
  exit
}

# The shell has parsed all it needs by the time this runs. Reading from a pipe, it has also buffered some of what
# follows, which is why comment lines separate the script from the archive.
main "$@"
