# shellcheck shell=sh
# Fails if the installed release must not be upgraded yet, and says why. Both the installer and a package's
# preinst run this before they change anything, which is why it isn't Python.
obstacle() {
  echo "wesher: error: $*" >&2
  exit 1
}

# Upgrades start from 1.0.0-1060. That number is different if it was built without git's history, so the build is
# recognized by its last change.
is_too_old() {
  ! grep -qs cache_per_node /opt/wesher/current/lib/packages/wesher/common/policy/policy.py
}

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

installed=$(readlink /opt/wesher/current) || true
case $installed in 0.* | 1.0.*)
  if [ -x /opt/wesher/current/bin/python ]; then
    ! is_too_old || obstacle "wesher $installed is too old for this upgrade; install 1.0.0-1060 first"
    status=0
    closing=$(find_closing_subnets) || status=$?
    [ $status != 3 ] || obstacle "$closing"
    # If that check itself has failed, any gateway with rules needs consent.
    if [ $status != 0 ] && may_be_gateway_with_rules && ! ls /run/wesher.close-subnets* >/dev/null 2>&1; then
      obstacle "in the new release, a rule without a destination only opens this node itself, and not its subnets; add" \
        "a rule such as anna:192.168.7.0/24:22 for what should stay open there, run" \
        "\`sudo touch /run/wesher.close-subnets\`, and upgrade again"
    fi
  fi
esac
