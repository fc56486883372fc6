#!/bin/sh
# Runs a command with the addresses of the cluster and the certificate in this directory:
#
#   ./env rendezvous check health
#
# Without a command, it prints the variables. `rendezvous cluster create` has written this file.
VALUES
here=$(CDPATH='' cd -- "$(dirname -- "$0")" && pwd) || exit
export RENDEZVOUS_ENDPOINTS="$endpoints"
export RENDEZVOUS_TLS_CA="$here/ca.pem"
export RENDEZVOUS_TLS_CERT="$here/$identity.pem"
export RENDEZVOUS_TLS_KEY="$here/$identity-key.pem"
[ -z "$region" ] || export RENDEZVOUS_REGION="$region"
[ $# = 0 ] || exec "$@"
command -p env | grep -E '^RENDEZVOUS_(ENDPOINTS|TLS_|REGION)' | sort
