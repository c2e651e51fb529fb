"""The agent, the launcher and the commands of wesher. The privileged helper is the package `privhelper`."""

from wesher.common.host.release import restrict_bundled_glibc

restrict_bundled_glibc()  # here, because every process must do it before its first lookup
