#!/usr/bin/env bash
# Replaces the expired certificates of a node, which loads them without a restart. `scripts/ec2`
# replaces the line VALUES by the values of $region, $parameters and $secrets.
VALUES
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
for file in $secrets; do
  aws ssm get-parameter --region "$region" --name "$parameters/$file" \
    --with-decryption --query Parameter.Value --output text >"$work/$file"
done
for file in $secrets; do
  owner=rendezvous
  [[ $file != *-operator* ]] || owner=root
  install -m 0400 -o "$owner" "$work/$file" "/etc/rendezvous/tls/$file.new"
  mv -fT "/etc/rendezvous/tls/$file"{.new,}
done
systemctl start rendezvous # in case it could not start with the expired certificate
echo renewed
