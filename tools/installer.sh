#!/bin/sh
# needs: @SYSTEM@ with glibc @GLIBC@ or newer
#
# colla with a Python of its own. `sh THIS-FILE` installs it for you alone, without root, into ~/.local/share/colla-program
# and ~/.local/bin; words after the file's name are given to colla then. Behind this script stands a compressed tar.
set -eu
fail() { echo "colla: $*" >&2; exit 1; }

elsewhere="Install colla from its source here (its README says how), then paste the ticket into: colla join"
[ "$(uname -sm)" = "@SYSTEM@" ] || fail "This file is for @SYSTEM@; this computer is $(uname -sm). $elsewhere"
glibc=$(getconf GNU_LIBC_VERSION 2>/dev/null) || fail "This file needs glibc, and this computer has none."
printf '%s\n' "glibc @GLIBC@" "$glibc" | sort -CV || fail "This file needs glibc @GLIBC@; this computer has $glibc. $elsewhere"
# Both are counted from the end: an invitation stands before this script.
archive() { tail -c @ARCHIVE_BYTES@ <"$0"; }
bundle() { tail -c @BUNDLE_BYTES@ <"$0"; }
[ -f "$0" ] && [ "$(archive | sha256sum)" = "@SHA256@  -" ] ||
  fail "This file is not whole, or was changed on its way. Have it sent again, save it, and run: sh FILE"

programs=${XDG_DATA_HOME:-$HOME/.local/share}/colla-program
folder=$programs/@NAME@
link=$HOME/.local/bin/colla
mkdir -p "$programs" "${link%/*}"
if [ ! -d "$folder" ]; then
  echo "Installing colla into $folder" >&2
  fresh=$(mktemp -d "$programs/.fresh-XXXXXX")
  trap 'rm -rf "$fresh"' EXIT
  trap 'exit 130' HUP INT TERM
  # The bundle is kept, so that this computer can invite the next one.
  archive | tar -xzf - -C "$fresh" && bundle >"$fresh/bundle.sh" ||
    fail "It could not be unpacked. It needs @ROOM_MB@ MB in $programs: make room, and try again."
  printf 'home = %s\ninclude-system-site-packages = false\n' "$folder/python/bin" >"$fresh/pyvenv.cfg"
  chmod 755 "$fresh"
  mv -T "$fresh" "$folder"
fi

case $(readlink "$link") in "$programs"/*) rm "$link" ;; esac
[ -e "$link" ] || ln -sfn "$folder/bin/colla" "$link"

status=0
if [ -n "${colla_ticket:-}" ]; then
  # `echo` is a part of the shell: the ticket is the argument of no process.
  echo "$colla_ticket" | "$folder/bin/colla" join "$@" || status=$?
elif [ $# -gt 0 ]; then
  "$folder/bin/colla" "$@" || status=$?
fi

if [ ! "$link" -ef "$folder/bin/colla" ]; then
  echo "$link is another colla and was left alone. This one is $folder/bin/colla" >&2
elif [ ! "$(command -v colla)" -ef "$link" ]; then
  echo 'colla is installed. To call it by its name, type this (and put it into ~/.profile): export PATH="$HOME/.local/bin:$PATH"' >&2
fi
exit $status
