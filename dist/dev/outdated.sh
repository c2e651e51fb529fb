#!/usr/bin/env bash
# dist/dev/outdated.sh FILE.run [--mirror URL]: list the Debian packages in a release that Debian has updated since, and
# fail if there are any. Nothing else updates them on users' machines, so the answer is to publish a new build.
#
# The wheels are not checked: dist/dev/pin.sh updates those.
set -euo pipefail

fail() {
  echo "outdated.sh: $*" >&2
  exit 2
}

file=${1-}
[[ $file =~ -(amd64|arm64)\.run$ && -f $file ]] ||
  fail "usage: dist/dev/outdated.sh wesher-VERSION-N-ARCH.run [--mirror URL]"
architecture=${BASH_REMATCH[1]}
bundled=$(sed '1,/^#archive$/d' "$file" | tar -xzO ./licenses/PACKAGES 2>/dev/null) ||
  fail "$file is not a complete release"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
"$(dirname "${BASH_SOURCE[0]}")/../build.sh" --output "$work" --inputs "$work" "${@:2}" "$architecture" inputs ||
  fail "cannot download Debian's packages"

status=0
for deb in "$work/$architecture"/*.deb; do
  name=$(dpkg-deb --field "$deb" Package) newest=$(dpkg-deb --field "$deb" Version)
  version=$(awk -v name="$name" '$1 == name { print $2; exit }' <<<"$bundled")
  if dpkg --compare-versions "$version" lt "$newest"; then
    echo "${file##*/} has $name ${version:-(none)}, but Debian has $newest"
    status=1
  fi
done
exit "$status"
