# Continues install.sh on the machine with Prometheus and Grafana. It succeeds only if both are
# ready afterwards. Otherwise it puts the previous installation back.
mkdir -p /opt/rendezvous-dashboards
exec 9</opt/rendezvous-dashboards
flock --wait 300 9 || { echo "error: another installation still runs here" >&2 && exit 1; }

# Prometheus publishes no signed packages, so its archive must have the digest in dashboards.py.
case $(uname -m) in
  aarch64) platform=arm64 digest=$prometheus_arm64 ;;
  *) platform=amd64 digest=$prometheus_amd64 ;;
esac
name=prometheus-$prometheus_version.linux-$platform
programs=/opt/rendezvous-dashboards/$name
if [ ! -e "$programs/complete" ]; then
  # Not into $work, which may be in memory.
  mkdir -p "$programs"
  curl -sS --fail --location --max-time 300 --output "$programs/archive" \
    "https://github.com/prometheus/prometheus/releases/download/v$prometheus_version/$name.tar.gz"
  sha256sum --check --quiet --strict <<<"$digest  $programs/archive" >&2
  tar --extract --gzip --no-same-owner --strip-components 1 --directory "$programs" \
    --file "$programs/archive"
  rm "$programs/archive"
  touch "$programs/complete"
fi
"$programs/promtool" check config "$work/prometheus/prometheus.yml" >&2

units=(prometheus grafana-server)
replaced=(
  /etc/prometheus /etc/grafana/provisioning/{dashboards,datasources} /etc/yum.repos.d/grafana.repo
  /etc/systemd/system/{prometheus.service,grafana-server.service.d/rendezvous.conf}
)
undo=/opt/rendezvous-dashboards/undo

# are_ready SECONDS. systemd reports a start before these programs have read their settings.
are_ready() {
  for url in $ready_urls; do
    curl --silent --fail --max-time 10 --retry "$1" --retry-delay 1 --retry-max-time "$1" \
      --retry-all-errors "$url" >/dev/null || { echo "error: $url is not ready" >&2 && return 1; }
  done
}
save() {
  rm -rf "$undo" "$undo.new"
  mkdir "$undo.new"
  for number in "${!replaced[@]}"; do
    [ ! -e "${replaced[number]}" ] || cp -a "${replaced[number]}" "$undo.new/$number"
  done
  rpm --query grafana >"$undo.new/package" || rm "$undo.new/package"
  if systemctl is-enabled --quiet prometheus 2>/dev/null; then touch "$undo.new/enabled"; fi
  mv "$undo.new" "$undo"
}
roll_back() {
  set +e
  trap '' INT TERM
  local whole=yes
  for one in "${units[@]}"; do journalctl --quiet --unit "$one" --lines 10 --output cat; done
  [ -e "$undo/enabled" ] || systemctl disable --quiet --now "${units[@]}"
  if [ -e "$undo/package" ] && [ "$(rpm --query grafana)" != "$(<"$undo/package")" ]; then
    dnf install --quiet --assumeyes "$(<"$undo/package")" || whole=
  fi
  for number in "${!replaced[@]}"; do
    rm -rf "${replaced[number]}"
    [ ! -e "$undo/$number" ] || cp -a "$undo/$number" "${replaced[number]}" || whole=
  done
  systemctl daemon-reload
  if [ -e "$undo/enabled" ]; then
    systemctl reset-failed "${units[@]}" # systemd refuses a unit that has crashed too often
    systemctl restart "${units[@]}" && are_ready 90 || whole=
  fi
  if [ -n "$whole" ]; then
    rm -rf "$undo"
    echo "error: the installation has failed, and its changes are undone"
  else
    echo "error: the installation has failed, and so has the return to the copies in $undo"
  fi
  rm -rf "$work"
  exit 1
}
# The copies of a run that was killed still count, unless both programs work.
if [ ! -e "$undo" ] || are_ready 0 2>/dev/null; then save; fi
trap 'roll_back >&2' EXIT
trap 'exit 1' INT TERM

# dnf checks the signatures of the repository and of the package.
cat >/etc/yum.repos.d/grafana.repo <<END
[grafana]
name=grafana
baseurl=https://rpm.grafana.com
gpgkey=https://rpm.grafana.com/gpg.key
gpgcheck=1
repo_gpgcheck=1
END
dnf install --quiet --assumeyes "grafana-$grafana_version"

id prometheus >/dev/null 2>&1 || useradd --system --shell /sbin/nologin prometheus
mkdir -p /etc/prometheus /etc/grafana/provisioning /etc/systemd/system/grafana-server.service.d
rm -rf /etc/prometheus/rules /etc/grafana/provisioning/{dashboards,datasources}
chmod -R a+rX "$work"/{prometheus,grafana}
cp -R "$work"/prometheus/* /etc/prometheus
cp -R "$work"/grafana/* /etc/grafana/provisioning

cat >/etc/systemd/system/prometheus.service <<END
[Unit]
Description=Prometheus
After=network-online.target
StartLimitIntervalSec=0

[Service]
User=prometheus
StateDirectory=prometheus
ExecStart=$programs/prometheus --config.file=/etc/prometheus/prometheus.yml \
  --storage.tsdb.path=/var/lib/prometheus --storage.tsdb.retention.size=3GB \
  --web.listen-address=$prometheus_address
Restart=always
RestartSec=5
NoNewPrivileges=yes
ProtectSystem=strict
ProtectHome=yes

[Install]
WantedBy=multi-user.target
END
# There is no account, so there is no default password. Whoever gets here may look.
cat >/etc/systemd/system/grafana-server.service.d/rendezvous.conf <<END
[Service]
Environment=GF_SERVER_HTTP_ADDR=${grafana_address%:*}
Environment=GF_SERVER_HTTP_PORT=${grafana_address#*:}
Environment=GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION=true
Environment=GF_AUTH_DISABLE_LOGIN_FORM=true
Environment=GF_AUTH_BASIC_ENABLED=false
Environment=GF_AUTH_ANONYMOUS_ENABLED=true
Environment=GF_AUTH_ANONYMOUS_ORG_ROLE=Viewer
Environment=GF_ANALYTICS_REPORTING_ENABLED=false
END

systemctl daemon-reload
systemctl enable --quiet "${units[@]}"
systemctl restart "${units[@]}"
are_ready 90
trap - EXIT
rm -rf "$undo" "$work"
echo "installed release $release"
