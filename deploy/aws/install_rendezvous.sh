# Continues install.sh on a machine with a node, a monitor or a gateway. It fetches what only this
# machine may read. rendezvous_raft/operations/admin/files/install_service.sh follows.
python=${pythons%% *}
pythons=$python # dnf installs the best one, so no other may stand in
install_python() {
  dnf install --quiet --assumeyes "$@" "$python" "$python-pip" && "$python" -c "$python_check"
}
# dnf is locked to the release of the machine's image, which may lack a suitable Python. A newer
# Python may need a newer expat without declaring that.
if ! install_python && ! install_python --releasever=2023.12.20261026 --best expat; then
  echo "error: dnf cannot install $python, and the service was not changed." \
    "Repeat the command, or run 'scripts/ec2 replace' for this machine." >&2
  exit 1
fi
mkdir -p "$work/files"
for file in $secrets; do
  (umask 077 && aws ssm get-parameter --region "$region" --name "$parameters/$file" \
    --with-decryption --query Parameter.Value --output text >"$work/$file")
done
if [ "$unit" = rendezvous-gateway ]; then # AWS has chosen its address
  read -r address _ < <(hostname -I)
  sed -i "s/OWN_ADDRESS/$address/" "$work/settings.toml"
fi

# For commands of an operator who is logged in as root: . /etc/rendezvous/cli.env
mkdir -p /etc/rendezvous/tls
operator=$identity
if [ -e "$work/$identity-operator.pem" ]; then
  operator=$identity-operator
  install -m 0400 "$work/$operator"{,-key}.pem /etc/rendezvous/tls # for root, not for the node
fi
cat >"$work/cli.env" <<END
export PATH="/opt/rendezvous/bin:\$PATH"
export RENDEZVOUS_ENDPOINTS=$endpoints
export RENDEZVOUS_TLS_CA=/etc/rendezvous/tls/ca.pem
export RENDEZVOUS_TLS_CERT=/etc/rendezvous/tls/$operator.pem
export RENDEZVOUS_TLS_KEY=/etc/rendezvous/tls/$operator-key.pem
END
install -m 0644 "$work/cli.env" /etc/rendezvous/cli.env
