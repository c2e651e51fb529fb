"""Install, upgrade and remove a release. The .run file, the .deb and the .rpm only unpack it, and then call this."""
