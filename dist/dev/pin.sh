#!/usr/bin/env bash
# dist/dev/pin.sh: update dist/requirements.txt to the newest versions that pyproject.toml allows, with the hashes of
# the wheels that dist/build.sh bundles for amd64 and arm64. python-prctl comes from Debian instead.
# Then update dist/dev/constraints.txt, which locks the environments of the tests on every supported Python. This needs
# no root.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
python=3.13
machines=(x86_64 aarch64)

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
/usr/bin/python3 -I -m venv "$work/venv"

# Print `name==version` for each downloaded package, with the hashes of its wheels.
list_pins() {
  /usr/bin/python3 -I - "$work/wheels" <<'PYTHON'
import hashlib, pathlib, sys

found = {}
for path in pathlib.Path(sys.argv[1]).glob("*.whl"):
    name, version = path.name.split("-")[:2]
    found.setdefault((name.lower().replace("_", "-"), version), []).append(hashlib.sha256(path.read_bytes()).hexdigest())
for (name, version), hashes in sorted(found.items()):
    print(f"{name}=={version}", *(f"--hash=sha256:{value}" for value in sorted(hashes)), sep=" \\\n    ")
PYTHON
}

/usr/bin/python3 -I -c 'import tomllib; print(*tomllib.load(open("../pyproject.toml", "rb"))["project"]["dependencies"], sep="\n")' |
  grep -v '^python-prctl' >"$work/wanted"
for machine in "${machines[@]}"; do
  platforms=() # in order of preference
  for tag in manylinux_2_{36..17} manylinux2014; do platforms+=(--platform "${tag}_$machine"); done
  "$work/venv/bin/pip" -qq --disable-pip-version-check download --only-binary :all: "${platforms[@]}" \
    --python-version "$python" --dest "$work/wheels" -r "$work/wanted"
  rm -f "$work"/wheels/{markdown_it_py,mdurl,pygments}-* # rich only needs them for what wesher-owner doesn't show
  list_pins | sed 's/ .*//' >"$work/wanted" # the next architecture gets the same versions
done
{
  echo "# What wesher runs with. Pinned and hashed for CPython $python on ${machines[*]}."
  echo "# Made by: dist/dev/pin.sh"
  list_pins
} >"$work/new"
mv "$work/new" requirements.txt

# The tests use the same versions as a release, and the newest tools.
"$work/venv/bin/pip" -qq --disable-pip-version-check install uv
{
  echo "# The versions in the environments of the tests, the demo and the benchmark. Made by: dist/dev/pin.sh"
  "$work/venv/bin/uv" pip compile --quiet --no-cache --no-header --no-annotate --universal --all-extras \
    --python /usr/bin/python3 --python-version 3.11 --constraint "$work/wanted" ../pyproject.toml
} >"$work/new"
mv "$work/new" dev/constraints.txt
