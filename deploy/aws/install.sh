#!/usr/bin/env bash
# Installs or updates a machine with Amazon Linux 2023. cloud-init runs this when a machine boots
# for the first time, and `scripts/ec2 update` later. `scripts/ec2` replaces the line VALUES by the
# values of $files, $digests and the like, and appends install_rendezvous.sh or
# install_dashboards.sh. The log is /var/log/cloud-init-output.log.
VALUES

# At the first boot, whatever fails may work later: the network, a package mirror, new permissions.
if [ "${1:-}" != once ]; then
  until timeout --foreground 900 bash "$0" once; do
    # This monitor keeps trying by itself, and another attempt could undo a later update.
    [ "$?/${unit:-}" != 3/rendezvous-monitor ] || exit 3
    echo "the installation failed; trying again in 15 s"
    sleep 15
  done
  exit
fi
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
download() { aws s3 cp --recursive --only-show-errors --region "$region" "$files" "$work"; }
download || { sleep 15 && download; } # new permissions take some seconds to apply
# These files run as root, so they must be the ones that the operator has.
(cd "$work" && sha256sum --check --quiet --strict <<<"$digests" >&2)
