#!/bin/sh
# Installs colla @VERSION@ for the current user, without root or Python, and passes any arguments to colla.
#
# It takes this computer's bundle from its own directory, or else downloads it, and runs it only if it has the
# checksum below. It cannot verify itself. To do that first, check SHA256SUMS.sig as colla's SECURITY.md describes.
set -eu
fail() { echo "colla: $*" >&2; exit 1; }

# Nothing runs before the last line has arrived, in case this script is piped into the shell.
main() {
  url='@URL@'
  system="$(uname -sm) $(getconf LONG_BIT 2>/dev/null || true)-bit"
  case $system in
@CASES@
    *) fail "This release has no bundle for $system. On Windows, run colla-windows-x86_64.exe. colla does not run on" \
      "Intel Macs or 32-bit systems." ;;
  esac
  file=$(dirname "$0")/$name
  if [ ! -f "$0" ] || [ ! -f "$file" ]; then
    [ -n "$url" ] || fail "This release has no download address. Put $name beside install.sh, and run: sh install.sh"
    file=$(mktemp)
    trap 'rm -f "$file"' EXIT
    trap 'exit 130' HUP INT TERM
    echo "Downloading $url/$name" >&2
    if command -v curl >/dev/null; then
      curl -fsSL --connect-timeout 30 --speed-time 30 "$url/$name"
    else
      wget -nv -O- -T30 -t1 "$url/$name"
    fi | head -c "$size" >"$file"
  fi
  command -v sha256sum >/dev/null || sha256sum() { shasum -a 256; }
  [ "$(sha256sum <"$file")" = "$sha256  -" ] ||
    fail "$name is incomplete, was modified, or is not from colla @VERSION@. Nothing was installed." \
      "Get install.sh and $name again."
  sh "$file" "$@"
}

{ main "$@"; }
