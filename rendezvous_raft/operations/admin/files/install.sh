#!/usr/bin/env bash
# Installs or updates one machine. `rendezvous cluster create` has written this file.
#
#   install.sh [USER@]HOST    on that machine, through ssh; a user other than root needs sudo
#   install.sh                on this machine, as root
set -euo pipefail
VALUES
work=$(cd "$(dirname "$0")" && pwd)

# `rendezvous cert revoke` changes only the CA's own list. An older copy would undo a revocation.
if [ -e "$work/../certs/ca.crl" ] && [ -e "$work/../certs/ca-key.pem" ] &&
  [ "$(<"$work/../certs/ca.pem")" = "$(<"$work/ca.pem")" ]; then
  cp "$work/../certs/ca.crl" "$work/ca.crl"
fi

if [ $# -gt 1 ] || [[ ${1:-} == -* ]]; then
  echo "usage: $0 [[USER@]HOST]" >&2
  exit 2
elif [ $# = 1 ]; then
  COPYFILE_DISABLE=1 tar -c -f - -C "$work" . | ssh "$1" '
    copy=$(mktemp -d) || exit
    trap "rm -rf \"$copy\"" EXIT
    mkdir "$copy/files" && tar -x -o -f - -C "$copy/files" || exit
    if [ "$(id -u)" = 0 ]; then bash "$copy/files/install.sh"
    else sudo -n bash "$copy/files/install.sh"; fi'
  exit
fi

if [ "$(id -u)" != 0 ]; then
  echo "error: only root can install a service, and nothing was changed. Use sudo." >&2
  exit 1
fi
# A node's data belongs to its name and its cluster.
installed=/etc/rendezvous/rendezvous.toml
owner() {
  sed -n -E "/^\[/q; s/^ *(name|cluster_id) *= *[\"']([^\"']*).*/\1=\2/p" "$1" | sort | xargs
}
if [ "$unit" = rendezvous ] && [ -e "$installed" ] &&
  [ "$(owner "$installed")" != "$(owner "$work/settings.toml")" ]; then
  echo "error: this machine has another node ($(owner "$installed")), and nothing was changed." \
    "Choose another machine, or remove that node and its data with its uninstall.sh --purge." >&2
  exit 1
fi
