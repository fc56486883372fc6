# shellcheck shell=bash
# Sourced by the other scripts, from the root of the repository and with `set -o pipefail`.
# Needs Python 3.11 or newer.
# `environment [GROUP...]` creates .venv, or renews an outdated one, with the versions that
# constraints.txt names. It then installs the dependency groups and puts .venv/bin on the PATH.
# `small_environment [GROUP...]` does the same with only the extras that the quick tests need.
# The scripts avoid what bash 3.2 lacks, because macOS has that version.
#
# With --help and without that environment, a script prints the comment at its top and ends. So
# nobody has to install anything to find out what a script does.

say() { printf '== %s\n' "$*" >&2; }
has() { command -v "$1" >/dev/null; }
# `$0` may be relative to the caller's directory, which the script has left.
script_path=scripts/${0##*/}
[ -f "$script_path" ] || script_path=scripts/install/${0##*/}
usage() { sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$script_path" && exit; }
# no_arguments "$@": prints the comment of the script for --help, and refuses all other arguments.
no_arguments() {
  [ $# != 0 ] || return 0
  [[ $1 != --help && $1 != -h ]] || usage
  say "$script_path takes no arguments, but got: $*" && exit 2
}

# Tests and the demo start many processes. Without cached bytecode, each compiles the package again.
unset PYTHONDONTWRITEBYTECODE

# find_python MODULE...: prints the first Python that is new enough and has the modules.
find_python() {
  local candidate modules="$*"
  local check="import ${modules// /, }, sys; sys.exit(sys.version_info < (3, 11))"
  for candidate in "${PYTHON:-python3}" python3.11 python3.12 python3.13 python3.14 python3.15; do
    if "$candidate" -c "$check" 2>/dev/null; then printf '%s\n' "$candidate" && return; fi
  done
  return 1
}

# Prints the system's build of the version of `python3`, if that build can install packages.
# Debian optimizes its build, so it is faster than a default build of pyenv.
system_python() {
  local python
  python=/usr/bin/python$(python3 -c 'import sys; print(*sys.version_info[:2], sep=".")') &&
    "$python" -c 'import ensurepip' && printf '%s\n' "$python"
} 2>/dev/null

# allow_rare_gc DIRECTORY: with RARE_GC=1, the Python of that environment collects garbage as rarely
# as the tests do. Imports leave little garbage, and collections take a sixth of their time.
allow_rare_gc() {
  local site line='import os; os.getenv("RARE_GC") and __import__("gc").set_threshold(20_000)'
  for site in "$1"/lib/python*/site-packages; do
    [ ! -d "$site" ] || printf '%s\n' "$line" >"$site/rare_gc.pth"
  done
}

# new_venv DIRECTORY: creates a virtual environment with the pinned pip.
new_venv() {
  local python PYTHON=${PYTHON:-$(system_python)}
  # Debian has the modules pip and ensurepip in packages of their own. Either will do, but ensurepip
  # first installs an old pip, which takes as long again.
  if python=$(find_python venv ensurepip) || python=$(find_python venv pip); then
    say "creating $1 with $("$python" --version)"
    "$python" -m venv --clear --without-pip "$1" || return 1
    allow_rare_gc "$1"
    "$python" -m pip --python "$1/bin/python" --quiet install --no-compile \
      --constraint constraints.txt pip 2>/dev/null && return
    "$1/bin/python" -m ensurepip --default-pip >/dev/null || return 1
  elif python=$(find_python venv); then
    say "$("$python" --version) can install no packages: it has neither ensurepip nor pip"
    say "install one of them (Debian: apt-get install python3-venv) and run this again"
    return 1
  else
    say "found no Python 3.11 or newer (Debian: apt-get install python3 python3-venv)"
    say "if there is one that is not on the PATH, name it: PYTHON=/path/to/python3 $0"
    return 1
  fi
  # Older versions of pip do not know --build-constraint, which `install` needs.
  pip_install "$1" --constraint constraints.txt pip
}

# install DIRECTORY ARGUMENT...: installs packages in the versions of constraints.txt, which also
# apply to the temporary environments in which pip builds packages.
install() {
  pip_install "$1" --constraint constraints.txt --build-constraint constraints.txt "${@:2}"
}

# pip_install DIRECTORY ARGUMENT...: runs pip there, and prints its output only when it fails.
pip_install() {
  local log="$1/pip.log"
  RARE_GC=1 "$1/bin/python" -m pip install --no-input --disable-pip-version-check \
    --progress-bar off "${@:2}" 2>&1 | tee "$log" | show_latest_line && return
  cat "$log" >&2
  say "pip failed; its output is above"
  return 1
}

# Shows the latest line of the input on a terminal, and for how many seconds this has been going on.
# The end of the input erases the line.
show_latest_line() {
  local line='' latest='' status started=$SECONDS
  # In bash 3, `read` has the same status for a timeout as for the end of the input.
  [[ -t 2 && ${BASH_VERSINFO[0]} -gt 3 ]] || { cat >/dev/null && return; }
  while :; do
    status=0 && IFS= read -r -t 1 line || status=$?
    [ "$status" != 0 ] || latest=$line
    [ "$status" = 0 ] || [ "$status" -gt 128 ] || break # above 128: a second without a new line
    printf '\r\033[K   %3d s  %.66s' "$((SECONDS - started))" "$latest" >&2
  done
  printf '\r\033[K' >&2
}

venv=.venv
inputs="$(cat pyproject.toml constraints.txt | cksum) $PWD"

# New requirements or versions, a moved directory, and a removed Python make .venv outdated.
is_current() {
  "$venv/bin/python" -c '' 2>/dev/null &&
    [ "$(head -n 1 "$venv/.installed" 2>/dev/null)" = "$inputs" ]
}

environment() { prepare all "$@"; }
small_environment() { prepare server,monitor,redis "$@"; }

# prepare EXTRAS [GROUP...]: installs those that the stamp does not list yet.
prepare() {
  local group wanted=() stamp=$venv/.installed
  if ! is_current; then
    new_venv "$venv" || return 1
    printf '%s\n' "$inputs" >"$stamp"
  fi
  grep -qxF -e ".[$1]" -e '.[all]' "$stamp" || wanted+=(--editable ".[$1]")
  for group in "${@:2}"; do
    grep -qx "$group" "$stamp" || wanted+=(--group "$group")
  done
  if [ ${#wanted[@]} != 0 ]; then
    say "installing into $venv, only once: ${wanted[*]}"
    install "$venv" "${wanted[@]}" || return 1
    # The tests instrument arq (MIT). It asks for an older redis-py, so it cannot be in their group.
    [[ " ${wanted[*]} " != *" test "* ]] || install "$venv" --no-deps arq==0.28.0 || return 1
    printf '%s\n' ".[$1]" "${@:2}" >>"$stamp"
  fi
  export PATH="$PWD/$venv/bin:$PATH"
}

# Makes later calls prepare a second environment, with the Python version of the Dockerfile. Fails
# if neither the system nor conda-forge has that version.
use_python_of_image() {
  local version python
  version=$(sed -nE 's/^ARG PYTHON=python:([0-9.]+).*/\1/p' Dockerfile)
  python=python$version
  if ! "$python" -c 'import ensurepip' 2>/dev/null; then
    python=$PWD/build/python$version/bin/$python
    [ -x "$python" ] || conda_install "build/python$version" "$python:python=$version" >&2 || return
  fi
  PYTHON=$python venv=.venv-$version
}

# Puts the programs of `conda_install` on the PATH, after those of the system.
use_installed_programs() {
  export PATH="$PATH:$PWD/build/deploy_tools/bin:$PWD/build/datastores/bin:$PWD/build/servers/bin"
  PATH=$PWD/build/prometheus3/bin:$PATH # the system may have version 2
}

has_prometheus3() { [[ $(promtool --version 2>&1) =~ promtool,\ version\ [3-9] ]]; }

find_conda() { command -v micromamba || command -v mamba || command -v conda; }

# conda_install DIRECTORY PROGRAM:PACKAGE...: installs the missing programs from conda-forge.
conda_install() {
  local conda entry action=create packages=()
  for entry in "${@:2}"; do
    has "${entry%:*}" || [ -x "$1/bin/${entry%:*}" ] || packages+=("${entry#*:}")
  done
  [ ${#packages[@]} != 0 ] || return 0
  conda=$(find_conda) || { say "${packages[*]}: needs micromamba, mamba or conda" && return 1; }
  [ ! -d "$1/conda-meta" ] || action=install
  say "installing into $1: ${packages[*]}"
  "$conda" "$action" --quiet --yes --prefix "$PWD/$1" --override-channels --channel conda-forge \
    "${packages[@]}"
}

can_use_apt() { [ "$EUID" = 0 ] && has apt-get; }

# apt_install PACKAGE...: installs packages of Debian.
apt_install() {
  say "installing with apt-get: $*"
  apt-get update -qq && DEBIAN_FRONTEND=noninteractive without_services \
    apt-get install -qq -y --no-install-recommends "$@" >/dev/null
}

# without_services COMMAND...: runs a command, and keeps Debian from starting the servers that it
# installs. Tests start their own, and RabbitMQ would listen on all interfaces.
without_services() (
  policy=/usr/sbin/policy-rc.d
  if [ ! -e "$policy" ]; then
    trap 'rm -f "$policy"' EXIT
    printf '#!/bin/sh\nexit 101\n' >"$policy" # 101: not allowed
    chmod 755 "$policy"
  fi
  "$@"
)

# A sourced file sees the arguments of the script.
for argument in "$@"; do
  if [[ $argument = --help || $argument = -h ]]; then
    { is_current && grep -qxF '.[all]' .venv/.installed; } || usage
  fi
done
