#!/usr/bin/env bash
# Removes what install.sh has installed. `rendezvous cluster create` has written this file.
#
#   uninstall.sh [--purge] [USER@]HOST    on that machine, through ssh, as root or with sudo
#   uninstall.sh [--purge]                on this machine, as root
#
# A node's data, audit log and settings stay, so that install.sh can bring the node back. --purge
# deletes them too. The script can be repeated.
set -euo pipefail
VALUES
fail() {
  echo "error: $*" >&2
  exit 1
}

purge= host=
for word; do
  if [ "$word" = --purge ]; then purge=$word
  elif [ -n "$word" ] && [[ $word != -* ]] && [ -z "$host" ]; then host=$word
  else
    echo "usage: $0 [--purge] [[USER@]HOST]" >&2
    exit 2
  fi
done
if [ -n "$host" ]; then
  exec ssh "$host" '
    script=$(cat) || exit
    if [ "$(id -u)" != 0 ]; then set -- sudo -n; fi
    "$@" bash -c "$script" uninstall.sh '"$purge" <"$0"
fi
[ "$(id -u)" = 0 ] || fail "only root can remove a service, and nothing was changed. Use sudo."

shopt -s nullglob
cd /
config=/etc/rendezvous
link=/opt/rendezvous
releases=/opt/rendezvous-releases
units=/etc/systemd/system
data=/var/lib/rendezvous
logs=/var/log/rendezvous
settings=$config/${unit/rendezvous-/}.toml
if [ -d "$releases" ]; then
  exec 9<"$releases"
  flock --wait 900 9 || fail "an installation still runs here, and nothing was changed"
fi

# A mistyped host must not stop another member, or cost its data.
setting() { sed -n -E "/^\[/q; s/^ *$1 *= *[\"']([^\"']*).*/\1/p" "$settings"; }
is_ours() {
  if [ "$unit" = rendezvous ]; then
    [ "$(setting name)" = "$identity" ] && [ "$(setting cluster_id)" = "$cluster" ]
  else
    grep -qF "/$identity.pem" "$settings"
  fi
}
if [ -e "$settings" ]; then
  is_ours || fail "$settings does not belong to $identity of the cluster $cluster, and nothing" \
    "was changed. Check the host, or use the uninstall.sh of the service that is installed there."
elif [ "$unit" = rendezvous ] && [ -n "$purge" ] && [ -n "$(ls -A "$data" 2>/dev/null)" ]; then
  fail "$settings is missing, so $data may belong to another node, and nothing was changed." \
    "Check that directory, and empty it yourself."
fi

if [ -e "$units/$unit.service" ]; then
  systemctl stop "$unit" || fail "$unit does not stop, and nothing was removed"
  systemctl disable --quiet "$unit"
  rm "$units/$unit.service"
  systemctl daemon-reload
  systemctl reset-failed "$unit" 2>/dev/null || true
fi
rm -f "$config/tls/$identity.pem" "$config/tls/$identity-key.pem" "$settings.previous"
if [ "$unit" != rendezvous ]; then
  rm -f "$settings" "$config"/files/*
elif [ -n "$purge" ]; then
  # Either may be a link, or the mount point of a disk. The settings go last: they name the owner.
  for one in "$data" "$logs"; do
    [ ! -d "$one" ] || find "$one/" -mindepth 1 -delete
    rmdir "$one" 2>/dev/null || true
  done
  rm -f "$settings"
fi

# The services of a machine share the package, the CA and the user.
others=("$units"/rendezvous{,-monitor,-gateway}.servic[e])
if [ ${#others[@]} != 0 ]; then
  echo "kept the package, because this machine still has ${others[*]##*/}"
else
  [ ! -L "$link" ] || rm "$link"
  rm -rf "$releases" "$config/.undo" "$config"/tls/ca.{pem,crl}
  rmdir "$config"/{tls,files} "$config" 2>/dev/null || true
  # A later user with the same number would own whatever is left.
  left=()
  for one in "$data" "$logs" "$config"; do [ ! -e "$one" ] || left+=("$one"); done
  if [ ${#left[@]} != 0 ]; then
    echo "kept ${left[*]}, and the user rendezvous"
  elif id rendezvous >/dev/null 2>&1; then
    userdel rendezvous || echo "kept the user rendezvous, which is still in use"
  fi
fi
if [ "$unit" = rendezvous ] && [ -e "$settings" ]; then
  echo "removed $identity, but not its data; --purge deletes $data"
else
  echo "removed $identity"
fi
