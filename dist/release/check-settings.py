# Exit with status 3 if one of the environment files in the arguments has a mistake.
#
# A package must know that before it is unpacked, so preinst.sh runs this with the Python of the installed release.
# build.sh puts wesher/common/config/env_file.py above it, and fills in the names of the variables.
# ruff: noqa: F821
import sys

for path in sys.argv[1:]:
    try:
        with open(path, encoding="utf-8", errors="surrogateescape", newline="") as file:
            mistakes = list_mistakes(file.read(), "@VARIABLES@".split())  # noqa: SIM905
    except FileNotFoundError:
        continue
    except OSError as error:
        sys.stdout.write(f"{path} cannot be read: {error.strerror}")
        sys.exit(3)
    if mistakes:
        sys.stdout.write(mistakes[0].describe(path))
        sys.exit(3)
