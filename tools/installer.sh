#!/bin/sh
# needs: @SYSTEM@ with glibc @GLIBC@ or newer
#
# This file contains colla and its own Python. `sh THIS-FILE` installs it for the current user, without root, into
# ~/.local/share/colla-program and ~/.local/bin, and passes any arguments to colla. A compressed tar follows the script.
set -eu
fail() { echo "colla: $*" >&2; exit 1; }

elsewhere="Install colla from source as its README describes, then run 'colla join' and paste the join token."
[ "$(uname -sm)" = "@SYSTEM@" ] || fail "This file is for @SYSTEM@; this computer is $(uname -sm). $elsewhere"
glibc=$(getconf GNU_LIBC_VERSION 2>/dev/null) || fail "This file needs glibc, and this computer has none."
printf '%s\n' "glibc @GLIBC@" "$glibc" | sort -CV || fail "This file needs glibc @GLIBC@; this computer has $glibc. $elsewhere"
# Both offsets count from the end of the file, because an invite may precede this script.
archive() { tail -c @ARCHIVE_BYTES@ <"$0"; }
bundle() { tail -c @BUNDLE_BYTES@ <"$0"; }
[ -f "$0" ] && [ "$(archive | sha256sum)" = "@SHA256@  -" ] ||
  fail "This file is incomplete or was modified. Ask for it again, save it, and run: sh FILE"

programs=${XDG_DATA_HOME:-$HOME/.local/share}/colla-program
directory=$programs/@NAME@
link=$HOME/.local/bin/colla
mkdir -p "$programs" "${link%/*}"
if [ ! -d "$directory" ]; then
  echo "Installing colla into $directory" >&2
  fresh=$(mktemp -d "$programs/.fresh-XXXXXX")
  trap 'rm -rf "$fresh"' EXIT
  trap 'exit 130' HUP INT TERM
  # The bundle is kept, so that this computer can invite the next one.
  archive | tar -xzf - -C "$fresh" && bundle >"$fresh/bundle.sh" ||
    fail "Unpacking failed. colla needs @REQUIRED_MB@ MB in $programs. Free some space and try again."
  printf 'home = %s\ninclude-system-site-packages = false\n' "$directory/python/bin" >"$fresh/pyvenv.cfg"
  chmod 755 "$fresh"
  mv -T "$fresh" "$directory"
fi

case $(readlink "$link") in "$programs"/*) rm "$link" ;; esac
[ -e "$link" ] || ln -sfn "$directory/bin/colla" "$link"

status=0
if [ -n "${colla_join_token:-}" ]; then
  # `echo` is a shell builtin, so the join token does not appear in the arguments of any process.
  echo "$colla_join_token" | "$directory/bin/colla" join "$@" || status=$?
elif [ $# -gt 0 ]; then
  "$directory/bin/colla" "$@" || status=$?
fi

if [ ! "$link" -ef "$directory/bin/colla" ]; then
  echo "$link belongs to another installation and was not changed. The new one is $directory/bin/colla" >&2
elif [ ! "$(command -v colla)" -ef "$link" ]; then
  echo 'colla is installed. To put it on your PATH, run this and add it to ~/.profile: export PATH="$HOME/.local/bin:$PATH"' >&2
fi
exit $status
