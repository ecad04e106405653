#!/bin/sh
@HEADER@
#
# This file contains colla and its own Python. `sh THIS-FILE` installs it for the current user, without root, into
# ~/.local/share/colla-program and ~/.local/bin, and passes any arguments to colla. `sh THIS-FILE --unpack DIRECTORY`
# only fills that directory with the program. A compressed tar follows the script.
set -eu
fail() { echo "colla: $*" >&2; exit 1; }

[ "$(uname -sm)" = "@SYSTEM@" ] ||
  fail "This file is for @SYSTEM@; this computer is $(uname -sm). Ask for an invite for this computer. colla runs on" \
    "64-bit Linux (x86-64 and arm64), Windows (x86-64) and Apple silicon, but not on Intel Macs or 32-bit systems."
if [ "@SYSTEM@" = "Darwin arm64" ]; then
  [ "$(sw_vers -productVersion | cut -d. -f1)" -ge 13 ] || fail "colla needs macOS 13 or newer."
  # These stand in for the GNU commands and options that macOS lacks.
  sha256sum() { shasum -a 256; }
  sync() { command sync; }
  mv() { [ ! -e "$3" ] && command mv "$2" "$3"; }
else
  glibc=$(getconf GNU_LIBC_VERSION 2>/dev/null) ||
    fail "colla needs glibc, and this system has none. Alpine and other systems with musl are not supported."
  # A 32-bit Raspberry Pi OS runs on a 64-bit kernel, so uname does not reveal it.
  [ "$(getconf LONG_BIT)" = 64 ] ||
    fail "colla needs a 64-bit system, and this one is 32-bit. On a Raspberry Pi, install the 64-bit Raspberry Pi OS."
  printf '%s\n' "glibc @GLIBC@" "$glibc" | sort -CV ||
    fail "This file needs glibc @GLIBC@; this computer has $glibc. With glibc 2.28 or newer, install colla" \
      "as its README describes, then run 'colla join' and paste the invite."
fi
# Both offsets count from the end of the file, because an invite may precede this script.
archive() { tail -c @ARCHIVE_BYTES@ <"$0"; }
bundle() { tail -c @BUNDLE_BYTES@ <"$0"; }
[ -f "$0" ] && [ "$(archive | sha256sum)" = "@SHA256@  -" ] ||
  fail "This file is incomplete or was modified. Ask for it again, save it, and run: sh FILE"
# The bundle is kept, so that this computer can invite the next one.
unpack() {
  archive | tar -xzf - --no-same-owner -C "$1" && bundle >"$1/bundle.sh" ||
    fail "Unpacking failed. colla needs @REQUIRED_MB@ MB in ${1%/*}. Free some space and try again."
}
if [ "${1:-}" = --unpack ]; then
  [ -d "${2:-}" ] || fail "--unpack needs an existing directory."
  unpack "$2"
  exit
fi

programs=${XDG_DATA_HOME:-$HOME/.local/share}/colla-program
directory=$programs/@VERSION@
command=$programs/current/bin/colla
link=$HOME/.local/bin/colla
mkdir -p "$programs" "${link%/*}"
if [ ! -d "$directory" ]; then
  echo "Installing colla into $directory" >&2
  fresh=$(mktemp -d "$programs/.fresh-XXXXXX")
  trap 'rm -rf "$fresh"' EXIT
  trap 'exit 130' HUP INT TERM
  unpack "$fresh"
  chmod 755 "$fresh"
  # After a power cut, a directory with the version's name must be complete.
  sync -f "$fresh"
  mv -T "$fresh" "$directory"
fi
# Importing the node rejects a broken program, and spares the node the memory that compiling its modules takes.
activate='import colla.node.__main__, colla.host.installation as i; i.activate_running_program()'
"$directory/bin/python" -I -c "$activate" </dev/null ||
  fail "The program in $directory does not run on this computer (see above). Nothing else was changed."

case $(readlink "$link") in "$programs"/*) rm "$link" ;; esac
[ -e "$link" ] || ln -sfn "$command" "$link"

status=0
if [ -n "${colla_join_token:-}" ]; then
  # `echo` is a shell builtin, so the join token does not appear in the arguments of any process.
  echo "$colla_join_token" | "$command" join "$@" || status=$?
elif [ $# -gt 0 ]; then
  "$command" "$@" || status=$?
fi

typed=colla
if [ ! "$link" -ef "$command" ]; then
  typed=$command
  echo "$link belongs to another installation and was not changed. The new one is $command" >&2
elif [ ! "$(command -v colla)" -ef "$link" ]; then
  typed='~/.local/bin/colla'
  echo 'To put colla on your PATH, run this and add it to ~/.profile: export PATH="$HOME/.local/bin:$PATH"' >&2
fi
if [ -z "${colla_join_token:-}" ] && [ $# = 0 ]; then
  next="To create a group, run: $typed group create NAME"
  [ ! -d "$programs/nodes" ] || next="To upgrade a node that is running, run: $typed upgrade --accept"
  # This prints why the data directory is missing, if it is.
  "$directory/bin/python" -I -m colla.host.data_directory </dev/null || next=
  echo "colla is installed.${next:+ $next}" >&2
fi
exit $status
