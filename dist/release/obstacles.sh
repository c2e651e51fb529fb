# shellcheck shell=sh
# Fails if the installed release must not be upgraded yet, and says why. Both the installer and a package's
# preinst run this before they change anything, which is why it isn't Python.
obstacle() {
  echo "wesher: error: $*" >&2
  exit 1
}

is_guard_new() {
  [ -x /opt/wesher/current/bin/wesher ] && ! /opt/wesher/current/bin/wesher --forward-from= --version >/dev/null 2>&1
}

list_foreign_nat() {
  {
    nft list ruleset | sed '/^table [a-z0-9]* wesher {/,/^}/d'
    iptables-save; ip6tables-save; iptables-legacy-save; ip6tables-legacy-save
  } 2>/dev/null | grep -E 'masquerade|snat (ip6? )?to|-j (MASQUERADE|SNAT)'
}

# The guard would cut off the networks that a table of the administrator's masquerades into the mesh.
for settings in /etc/default/wesher /etc/default/wesher-*; do
  [ -f "$settings" ] && ! grep -q '^[[:space:]]*WESHER_FORWARD_FROM=' "$settings" || continue
  interface=$(sed -n "s/^[[:space:]]*WESHER_INTERFACE=[\"']*\([^\"'[:space:]]*\).*/\1/p" "$settings" | tail -n 1)
  [ "$settings" = /etc/default/wesher ] || interface=${settings#/etc/default/wesher-}
  interface=${interface:-wgoverlay}
  if list_foreign_nat | grep -Eq "oif(name)? (\{[^}]*)?\"$interface\"|[^!] -o $interface " && is_guard_new; then
    obstacle "this host's firewall masquerades other networks into $interface, but the new release only lets in those" \
      "that a setting names; add a line such as WESHER_FORWARD_FROM=192.168.7.0/24 to $settings, or leave its value" \
      "empty if that rule is only for this host's containers, and try again"
  fi
done

# A node with access rules no longer starts if they would vanish along with its helper.
can_keep_tables='from wesher.launcher.wireguard.access_table import choose_table_flags as choose; choose(has_store=False)'
for published in /run/wesher-priv/settings*/*.json; do
  grep -Fqs '["allow", ' "$published" || continue
  helper=$(sed -n 's/.*\["service", "\(wesher-privhelper[^"]*\)"\].*/\1/p' "$published")
  [ "$helper" ] && systemctl --quiet is-active "$helper" || continue
  [ "$(systemctl show --value --property=NFileDescriptorStore "$helper")" = 0 ] || continue
  if is_guard_new && ! /opt/wesher/current/bin/python -Ic "$can_keep_tables" 2>/dev/null; then
    obstacle "$helper.service would not start again: systemd doesn't keep the socket that owns its access rules, as" \
      "when SELinux forbids that, and this kernel can't keep them by itself; boot Linux 6.9 or newer, and try again"
  fi
done

# Before 1.1, a gateway's rules without a destination also opened its subnets.
find_closing_subnets() {
  /opt/wesher/current/bin/python -I - 2>/dev/null <<'PYTHON'
@CHECK_GATEWAY@
PYTHON
}

may_be_gateway_with_rules() {
  for settings in /etc/default/wesher /etc/default/wesher-*; do
    [ -f "$settings" ] || continue
    [ "$(grep -Ec "^[[:space:]]*WESHER_(ALLOW|ROUTES)=[\"']?[^\"'[:space:]]" "$settings")" -lt 2 ] || return 0
  done
  return 1
}

case $(readlink /opt/wesher/current) in 0.* | 1.0.*)
  if [ -x /opt/wesher/current/bin/python ]; then
    status=0
    closing=$(find_closing_subnets) || status=$?
    [ $status != 3 ] || obstacle "$closing"
    # A build from before 1.0.0 was final lacks the modules for that check.
    if [ $status != 0 ] && may_be_gateway_with_rules && ! ls /run/wesher.close-subnets* >/dev/null 2>&1; then
      obstacle "in the new release, a rule without a destination only opens this node itself, and not its subnets; add" \
        "a rule such as anna:192.168.7.0/24:22 for what should stay open there, run" \
        "\`sudo touch /run/wesher.close-subnets\`, and upgrade again"
    fi
  fi
esac
