# Installs a node, a monitor or a gateway as a systemd service. It needs root, and can be repeated.
# The lines above set these variables:
#   work      the directory with the wheel, the pins, the unit, settings.toml and the certificates
#   unit      the name of the service
#   identity  the name of the certificate, without .pem
#   wheel     the file of the package
#   pythons   the interpreters to try, the best first; python_check fails on an unsuitable one
# Exit status: 0 if the service works, 1 if the installation has failed and is undone, and 3 if the
# service runs with the new files but is not ready.
umask 022
shopt -s nullglob
cd /
link=/opt/rendezvous
releases=/opt/rendezvous-releases
undo=/etc/rendezvous/.undo
settings=/etc/rendezvous/${unit/rendezvous-/}.toml
fail() {
  echo "error: $*" >&2
  exit 1
}
id rendezvous >/dev/null 2>&1 ||
  useradd --system --user-group --home-dir /var/lib/rendezvous --shell /sbin/nologin rendezvous
install -d -m 0750 -g rendezvous /etc/rendezvous /etc/rendezvous/{tls,files}
mkdir -p "$releases"
exec 9<"$releases"
flock --wait 900 9 || fail "another installation still runs here, and nothing was changed"

# Step 1: build the release beside the one that runs.

# For each package, the first file that names it decides.
pins=$(awk '{ name = tolower($1); sub(/[^a-z0-9._-].*/, "", name); gsub(/[._]/, "-", name) }
  !(name in file) { file[name] = FILENAME }
  file[name] == FILENAME' "$work"/{,default-}constraints.tx[t] </dev/null)
suitable=()
for python in $pythons; do
  if "$python" -c "$python_check" 2>/dev/null; then suitable+=("$python"); fi
done
release=$(cat "$work/$wheel" - <<<"$pins ${suitable[0]:-}" | sha256sum | cut -c 1-16)

# group RELEASE NAME: prints the beginning of the names of the modules in a folder of the package.
# Upgrade from 0.11.0: an operator may go back to its wheel, which lacks these folders.
group() {
  if "$1/bin/python" -c "import rendezvous_raft.$2" 2>/dev/null; then
    echo "rendezvous_raft.$2"
  else
    echo rendezvous_raft
  fi
}
# An upgrade of the system may have replaced the Python of a release.
runs() {
  "$1/bin/rendezvous" version >/dev/null &&
    "$1/bin/python" -c "import $(group "$1" cluster).server.main, rendezvous_raft.monitor.runner"
}
build() {
  for python in "${suitable[@]}" ''; do
    [ -n "$python" ] ||
      { echo "install Python 3.11 or later, with venv, but not 3.14.0 to 3.14.4" && return 1; }
    rm -rf "$target"
    if "$python" -m venv "$target"; then break; fi
  done
  echo "$pins" >"$target/constraints.txt" || return
  # With --quiet, pip does not say which pins are in conflict.
  log=$("$target/bin/pip" install --constraint "$target/constraints.txt" \
    "$work/${wheel}[server,cli,monitor,redis,postgres,mysql,mongodb,aws]") ||
    { tail -n 15 <<<"$log" && return 1; }
  runs "$target"
}
current=$(readlink "$link" || true)
target=$current
if [[ $current != "$releases/$release"* ]] || ! runs "$current" 2>/dev/null; then
  target=$releases/$release-$(date +%s)
  if ! build >&2; then
    rm -rf "$target"
    fail "release $release cannot be installed, and nothing was changed"
  fi
fi

# Step 2: note what works, because that must work afterwards, too.

readiness=$(group "$target" operations).admin.readiness
check() { "$target/bin/python" -m "$readiness" "$@"; }
ask() { check --pid "$(systemctl show "$1" --property MainPID --value)" "${@:2}"; }
declare -A before
for one in rendezvous rendezvous-monitor rendezvous-gateway; do
  before[$one]=$(systemctl is-active "$one" || true)
  if [ "${before[$one]}" = active ] && ask "$one" >/dev/null; then before[$one]=ready; fi
done
was_up() { [[ ${before[$1]} == @(ready|active|activating|reloading) ]]; }

# Step 3: replace the files, and restart. $undo has the list of the changed files, and their copies.

save() {
  if grep -qxF "$1" "$undo/list"; then return; fi
  if [ -e "$1" ] || [ -L "$1" ]; then cp -a "$1" "$undo/${1//\//%}"; fi
  echo "$1" >>"$undo/list"
}
# put FILE TARGET OPTION...: a process that reloads its certificates must not see half a file.
put() {
  save "$2"
  install "${@:3}" "$work/$1" "$2.new"
  mv -fT "$2.new" "$2"
}
# New certificates need no restart, so they are not a part of this.
digest() {
  local files=("$settings" "/etc/systemd/system/$unit.service")
  [ "$unit" != rendezvous-monitor ] || files+=(/etc/rendezvous/files/*)
  cat "${files[@]}" 2>/dev/null | sha256sum || true
}
restart() {
  restarted+=("$1")
  systemctl restart "$1" || fail "$1 does not start"
}
roll_back() {
  set +e
  trap '' INT TERM
  for one in "${restarted[@]}"; do
    journalctl --quiet --unit "$one" --lines 15 --output cat
    systemctl stop "$one"
  done
  [ "$enabled" = enabled ] || systemctl disable --quiet "$unit" 2>/dev/null
  local whole=yes
  while read -r file; do
    copy=$undo/${file//\//%}
    rm -f "$file.new"
    if [ -e "$copy" ] || [ -L "$copy" ]; then mv -fT "$copy" "$file" || whole=
    else rm -f "$file"; fi
  done <"$undo/list"
  [ -n "$whole" ] || fail "some files cannot be put back; they are in $(mv -v "$undo" "$undo-$$")"
  rm -rf "$undo"
  [ "$target" = "$current" ] || rm -rf "$target"
  systemctl daemon-reload
  for one in "${restarted[@]}"; do
    was_up "$one" || continue
    if systemctl restart "$one"; then echo "the previous $one runs again"
    else echo "error: the previous $one does not start either; see journalctl -u $one"; fi
  done
  fail "the installation has failed, and its changes are undone"
}

trap '' HUP PIPE # a lost ssh connection must not end the script halfway
(
  restarted=() found=$(digest) status=0
  enabled=$(systemctl is-enabled "$unit" 2>/dev/null || true)
  # The copies of a run that was killed still count, unless the service works.
  [ ! -e "$undo" ] || found=unknown
  [ "${before[$unit]}" != ready ] || rm -rf "$undo"
  install -d -m 0700 "$undo"
  touch "$undo/list"
  trap 'roll_back >&2' EXIT
  trap 'exit 1' INT TERM

  # A running service would keep its old certificates, and fail only at its next start.
  check --certificate "$work/$identity.pem" >&2
  for file in ca.pem ca.crl "$identity-key.pem" "$identity.pem"; do
    if [ "$file" != ca.crl ] || [ -e "$work/$file" ]; then
      put "$file" "/etc/rendezvous/tls/$file" -m 0400 -o rendezvous
    fi
  done
  if [ "$unit" = rendezvous-monitor ]; then
    for file in /etc/rendezvous/files/*; do
      [ -e "$work/files/${file##*/}" ] || { save "$file" && rm "$file"; }
    done
    for file in "$work"/files/*; do
      put "files/${file##*/}" "/etc/rendezvous/files/${file##*/}" -m 0400 -o rendezvous
    done
  fi
  if [ -e "$settings" ] && [ "$(<"$settings")" != "$(<"$work/settings.toml")" ]; then
    save "$settings.previous"
    cp -p "$settings" "$settings.previous"
    echo "replaced $settings; the old settings are in $settings.previous"
  fi
  put settings.toml "$settings" -m 0640 -g rendezvous
  put "$unit.service" "/etc/systemd/system/$unit.service" -m 0644
  if [ -d "$link" ] && [ ! -L "$link" ]; then # it was installed by hand
    mv -T "$link" "$releases/by-hand"
    ln -s "$releases/by-hand" "$link"
  fi
  save "$link"
  ln -sfn "$target" "$link"
  systemctl daemon-reload
  systemctl enable --quiet "$unit"

  stamp=$target/$unit.started
  if [[ ${before[$unit]} != @(ready|active) ]] || [ "$found" != "$(digest)" ] ||
    [ "$found" != "$(cat "$stamp" 2>/dev/null)" ]; then
    restart "$unit"
  fi
  # A new member cannot be ready before the others are installed.
  until=ready
  if [ "$unit" = rendezvous ] && [ "${before[$unit]}/${#restarted[@]}" != ready/1 ]; then
    until=started
  fi
  answer=$(ask "$unit" --until "$until" --reachable) || status=$?
  # A monitor or gateway that is not ready may keep trying, unless it has replaced a running one.
  case $status/$unit/${before[$unit]}/${#restarted[@]} in
    0/*) echo "$answer" ;;
    1/rendezvous-*/active/0 | 1/rendezvous-*/inactive/1 | 1/rendezvous-*/failed/1) ;;
    *) fail "$unit does not work: $answer" ;;
  esac

  # The other services of this machine must leave an old release before it is deleted.
  for one in rendezvous rendezvous-monitor rendezvous-gateway; do
    if [ "$one" = "$unit" ] || [ -e "$target/$one.started" ]; then continue; fi
    case ${before[$one]} in
      ready)
        restart "$one"
        other=$(ask "$one" --until ready) || fail "$one does not work with this release: $other"
        ;;
      active) restart "$one" ;;
    esac
    touch "$target/$one.started"
  done

  digest >"$stamp"
  trap - EXIT
  rm -rf "$undo"
  find "$releases" -mindepth 1 -maxdepth 1 ! -name "${target##*/}" -exec rm -rf {} +
  if [ "$status" != 0 ]; then
    echo "error: $unit is installed and keeps trying, but is not ready: $answer" >&2
    exit 3
  fi
)
echo "installed release $release"
