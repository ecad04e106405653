# Runs a colla node on a NAS. See docs/how-to/use-other-platforms.md#nas, which explains the risks.
services:
  colla:
    image: localhost/colla:latest
    container_name: colla
    restart: unless-stopped
    # These are the options of `colla join`. Put your own name after --member.
    command: [--member=nas, --node-name=nas, --contribute=all]
    environment:
      # Only the first start needs the invite.
      COLLA_INVITE: ${COLLA_INVITE:-}
    # The node finds others on the LAN, and asks the router for a port.
    network_mode: host
    # The node hands over its volumes before it stops.
    stop_grace_period: 60s
    volumes:
      - data:/data
    devices:
      # The node serves a volume through a FUSE file system.
      - /dev/fuse:/dev/fuse
    cap_drop: [ALL]
    security_opt:
      - no-new-privileges
      # The engine's defaults forbid the namespaces and mounts of each program's own sandbox.
      - seccomp=unconfined
      - apparmor=unconfined
      # That sandbox mounts its own /proc. Podman also calls this option unmask=ALL.
      - systempaths=unconfined

volumes:
  data:
