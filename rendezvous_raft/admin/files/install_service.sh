# Installs a node, a monitor or a gateway as a systemd service. It needs root, and can be repeated.
# The lines above set these variables:
#   work      the directory with the wheel, the unit, settings.toml and the certificates
#   unit      the name of the service
#   identity  the name of the certificate, without .pem
#   wheel     the file of the package
#   release   a name that changes with the content of the wheel
umask 022
id rendezvous >/dev/null 2>&1 ||
  useradd --system --user-group --home-dir /var/lib/rendezvous --shell /sbin/nologin rendezvous

# The old version runs until the new one is complete.
releases=/opt/rendezvous-releases
if [ ! -e "$releases/$release/complete" ]; then
  rm -rf "${releases:?}/$release"
  mkdir -p "$releases"
  python=$(command -v python3.11 || command -v python3.12 || command -v python3.13 \
    || command -v python3.14 || echo python3)
  "$python" -m venv "$releases/$release"
  pins=()
  [ ! -e "$work/constraints.txt" ] || pins=(--constraint "$work/constraints.txt")
  "$releases/$release/bin/pip" install --quiet "${pins[@]}" \
    "$work/${wheel}[server,cli,monitor,redis,postgres,mysql,mongodb,aws]"
  touch "$releases/$release/complete"
fi

# put FILE TARGET OPTION...: a process that reloads its certificates must not see half a file.
put() {
  install "${@:3}" "$work/$1" "$2.new"
  mv -f "$2.new" "$2"
}
install -d -m 0750 -g rendezvous /etc/rendezvous /etc/rendezvous/tls
for file in ca.pem ca.crl "$identity-key.pem" "$identity.pem"; do
  if [ "$file" != ca.crl ] || [ -e "$work/$file" ]; then
    put "$file" "/etc/rendezvous/tls/$file" -m 0400 -o rendezvous
  fi
done
settings=/etc/rendezvous/${unit/rendezvous-/}.toml
if [ -e "$settings" ] && [ "$(<"$settings")" != "$(<"$work/settings.toml")" ]; then
  cp -p "$settings" "$settings.previous"
  echo "replaced $settings; the old settings are in $settings.previous"
fi
put settings.toml "$settings" -m 0640 -g rendezvous
put "$unit.service" "/etc/systemd/system/$unit.service" -m 0644

if [ -d /opt/rendezvous ] && [ ! -L /opt/rendezvous ]; then # it was installed by hand
  mv /opt/rendezvous "$releases/by-hand"
fi
ln -sfn "$releases/$release" /opt/rendezvous
systemctl daemon-reload
systemctl enable --quiet "$unit"

# New certificates need no restart. The stamp is written last, so that a run that was cut short
# does not count.
stamp=$releases/$release/$unit.started
wanted=$(cat "$work/settings.toml" "$work/$unit.service" | sha256sum)
if [ -e "$stamp" ] && [ "$(<"$stamp")" = "$wanted" ]; then
  systemctl start "$unit"
else
  systemctl restart "$unit"
  echo "$wanted" >"$stamp"
fi

# Other services of this machine must leave an old release before it is deleted.
if [ -n "$(find "$releases" -mindepth 1 -maxdepth 1 ! -name "$release")" ]; then
  for other in rendezvous rendezvous-monitor rendezvous-gateway; do
    if [ "$other" != "$unit" ] && [ -e "/etc/systemd/system/$other.service" ]; then
      systemctl try-restart "$other"
    fi
  done
  find "$releases" -mindepth 1 -maxdepth 1 ! -name "$release" -exec rm -rf {} +
fi
echo "installed release $release"
