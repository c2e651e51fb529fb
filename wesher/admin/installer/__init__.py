"""Install, upgrade and remove a release. The .run file, the .deb and the .rpm only unpack it, and then call this.

`sudo wesher` runs this, as root. Start at install.py, or at upgrade.py for the trial of `wesher-owner upgrade`."""
