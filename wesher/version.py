"""The version of wesher. The build reads it from here, and so do the commands, because package metadata is slow.

In a release, dist/build.sh appends the build number, as in 1.0.0-2, since that may be all that a security fix changes.
"""

VERSION = "1.1.0"
