# Continues install.sh on a machine with a node, a monitor or a gateway.
dnf install --quiet --assumeyes python3.11 python3.11-pip
id rendezvous >/dev/null 2>&1 ||
  useradd --system --home-dir /var/lib/rendezvous --shell /sbin/nologin rendezvous

# The old version runs until the new one is complete.
releases=/opt/rendezvous-releases
if [ ! -e "$releases/$release/complete" ]; then
  rm -rf "${releases:?}/$release"
  mkdir -p "$releases"
  python3.11 -m venv "$releases/$release"
  "$releases/$release/bin/pip" install --quiet --constraint "$work/constraints.txt" \
    "$work/$wheel[server,cli,monitor,redis,postgres,mysql,mongodb,aws]"
  touch "$releases/$release/complete"
fi

install -d -m 0750 -g rendezvous /etc/rendezvous /etc/rendezvous/tls
for file in $secrets; do
  (umask 077 && aws ssm get-parameter --region "$region" --name "$parameters/$file" \
    --with-decryption --query Parameter.Value --output text >"$work/$file")
done
install -m 0400 -o rendezvous "$work"/{ca,machine,machine-key}.pem /etc/rendezvous/tls
identity=machine
if [ -e "$work/machine-operator.pem" ]; then
  identity=machine-operator
  install -m 0400 "$work/$identity"{,-key}.pem /etc/rendezvous/tls # for root, not for the node
  install -m 0400 -o rendezvous "$work/ca.crl" /etc/rendezvous/tls
fi
if [ "$unit" = rendezvous-gateway ]; then # AWS has chosen its address
  read -r address _ < <(hostname -I)
  sed -i "s/OWN_ADDRESS/$address/" "$work/settings.toml"
fi
install -m 0640 -g rendezvous "$work/settings.toml" "/etc/rendezvous/${unit/rendezvous-/}.toml"
install -m 0644 "$work/$unit.service" "/etc/systemd/system/$unit.service"
# For commands of an operator who is logged in as root: . /etc/rendezvous/cli.env
cat >"$work/cli.env" <<END
export PATH="/opt/rendezvous/bin:\$PATH"
export RENDEZVOUS_ENDPOINTS=$endpoints
export RENDEZVOUS_TLS_CA=/etc/rendezvous/tls/ca.pem
export RENDEZVOUS_TLS_CERT=/etc/rendezvous/tls/$identity.pem
export RENDEZVOUS_TLS_KEY=/etc/rendezvous/tls/$identity-key.pem
END
install -m 0644 "$work/cli.env" /etc/rendezvous/cli.env

ln -sfn "$releases/$release" /opt/rendezvous
systemctl daemon-reload
systemctl enable --quiet "$unit"
systemctl restart "$unit"
find "$releases" -mindepth 1 -maxdepth 1 ! -name "$release" -exec rm -rf {} +
echo "installed release $release"
