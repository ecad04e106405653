#!/bin/sh
# Runs the node in its container. The first start joins the group of the invite in $COLLA_INVITE, with this
# script's arguments as the options of `colla join`. It then passes $COLLA_CONTRIBUTE, if that is set, to
# `colla node contribute`. Later starts ignore all three.
set -eu

# This shell stays process 1, because it reaps the orphans of the node's environments.
run() {
  "$@" &
  child=$!
  trap 'kill -TERM $child; wait $child; exit $?' TERM INT
  wait $child
}

join() { echo "$COLLA_INVITE" | colla join "$@"; }

if [ ! -e "$HOME/.joined" ]; then
  [ -n "${COLLA_INVITE:-}" ] || {
    echo "colla: This node has no group yet. Set the variable COLLA_INVITE to an invite from a member." >&2
    exit 2
  }
  # Joining also fails if the container was killed just after it had joined. The node can then start anyway.
  if run join "$@"; then
    touch "$HOME/.joined"
    run colla down
  fi
fi
if [ -n "${COLLA_CONTRIBUTE:-}" ] && [ ! -e "$HOME/.contributed" ]; then
  run colla up --detach
  # shellcheck disable=SC2086 # The variable holds several options.
  run colla node contribute $COLLA_CONTRIBUTE
  touch "$HOME/.contributed"
  run colla down
fi
unset COLLA_INVITE
run colla up
