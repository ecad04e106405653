# shellcheck shell=bash
# Setup that .ci/run and .ci/nightly share. Source this file from the root of the checkout.

exec </dev/null
export CI=true DEBIAN_FRONTEND=noninteractive
# Many images set this variable. Every process that a test starts would then compile all that it imports.
unset PYTHONDONTWRITEBYTECODE

# The Debian packages that the standard and extended tests need, as PROGRAM=PACKAGE.
# shellcheck disable=SC2034
TEST_PACKAGES=(
  bwrap=bubblewrap ip=iproute2 iptables=iptables unshare=util-linux cc=build-essential
  chromium=chromium npm=npm php=php-cli git=git wget=wget curl=curl debootstrap=debootstrap
  newuidmap=uidmap podman=podman runc=runc conmon=conmon catatonit=catatonit busybox=busybox-static
  /usr/lib/postgresql=postgresql restic=restic fusermount3=fuse3 ssh-keygen=openssh-client
)

# Install the programs of the test Internet (tests/support/network/internet.py). Needs the virtual environment.
install_test_internet() {
  install_packages bwrap=bubblewrap ip=iproute2 iptables=iptables chromium=chromium curl=curl openssl=openssl \
    /usr/sbin/unbound=unbound pebble=pebble certutil=libnss3-tools || return 1
  [ -f .venv/caddy/caddy.conda ] || .venv/bin/python tools/fetch_caddy.py .venv/caddy
}

# Actual needs a newer Node.js than Debian's. Its SQLite binding compiles in under a minute without optimization.
install_actual() (
  prefix=$PWD/.venv/actual
  [ ! -f "$prefix/app/node_modules/better-sqlite3/build/Release/better_sqlite3.node" ] || exit 0
  install_packages g++=g++
  [ -x "$prefix/bin/node" ] || micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge nodejs=26
  export PATH=$prefix/bin:$PATH CFLAGS=-O0 CXXFLAGS=-O0 npm_config_nodedir=$prefix
  npm install --ignore-scripts --no-audit --prefix "$prefix/app" @actual-app/{sync-server,api}@26.9.0
  npm rebuild --prefix "$prefix/app" better-sqlite3
)

# Install the package of each PROGRAM=PACKAGE argument whose program is missing. PROGRAM may also be an
# absolute path. Returns 1 if something is missing and cannot be installed.
install_packages() {
  local pair program missing=()
  for pair in "$@"; do
    program=${pair%%=*}
    [[ $program == /* && -e $program ]] || command -v "$program" >/dev/null || missing+=("${pair#*=}")
  done
  ((${#missing[@]})) || return 0
  if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
    echo "ci: cannot install ${missing[*]}: this needs root and apt-get" >&2
    return 1
  fi
  echo "ci: installing ${missing[*]}"
  timeout 300 apt-get update -qq && timeout 900 apt-get install -y -qq --no-install-recommends "${missing[@]}"
}

# The supported versions of CPython, oldest first. The README names the same range.
# shellcheck disable=SC2034
PYTHONS=(3.14 3.15)

# Install conda-forge's build of the Python VERSION unless it is cached, and print the path of its program.
install_python() {
  local cache=${XDG_CACHE_HOME:-$HOME/.cache}
  # Some of root's tests run Python as another user, who cannot enter root's home directory.
  [ "$(id -u)" != 0 ] || cache=/var/cache
  local prefix=$cache/colla-tests/python-$1
  if [ ! -e "$prefix/.installed" ]; then
    command -v micromamba >/dev/null || {
      echo "ci: micromamba is needed to install Python $1. See https://mamba.readthedocs.io" >&2
      return 1
    }
    rm -rf "$prefix"
    micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge "python=$1" >&2 || return 1
    touch "$prefix/.installed"
  fi
  echo "$prefix/bin/python3"
}

# Copy the checkout into DIRECTORY, without what `make` has built.
copy_checkout() {
  tar --create --exclude=./.venv --exclude=./dist --exclude='./.*_cache' --exclude=__pycache__ . |
    tar --extract --directory "$1"
}

# Usage: run_with_python VERSION COMMAND...
# Run the command in a fresh copy of the checkout, in which `make` uses that version of Python.
run_with_python() (
  python=$(install_python "$1") || exit 1
  shift
  copy=$(mktemp -d) || exit 1
  trap 'rm -rf "$copy"' EXIT
  chmod a+rx "$copy"
  copy_checkout "$copy" || exit 1
  cd "$copy" && PYTHON=$python "$@"
)
