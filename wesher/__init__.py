"""Everything but the helper, `privhelper`. Each folder belongs to one program; ARCHITECTURE.md has their privileges."""

import copy  # noqa: F401 - since Python 3.15, dataclasses imports it on first use, which a sandbox would forbid

from wesher.common.host.release import restrict_bundled_glibc

restrict_bundled_glibc()  # here, because every process must do it before its first lookup
