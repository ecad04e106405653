"""HTTPS for the group's domains, on the nodes that are their gateways (decision 0086).

- `service`: starts and stops everything below as the domains and the contribution change.
- `public_ports`: ports 80 and 443, their mappings on the router, and the public addresses.
- `published_ports`: the further TCP and UDP ports that a domain forwards to services.
- `front`: accepts and limits the connections to ports 80 and 443.
- `caddy`, `caddy_download`: the process that terminates TLS, and the pinned program.
- `certificate_store`: keys, certificates and schedules on disk.
- `certificates`: orders, renewals and revocations. `core/domains/renewal.py` decides when.
- `acme_jobs`, `acme_worker`: the child process that speaks ACME.
- `challenges`: the challenges that gateways answer for each other, and the solver for HTTP-01.
- `dns_failover`: takes dead gateways out of DNS, through `dns_providers`.
- `probes`, `witnesses`: requests to public ports from here and from outside.
- `reverse_tunnel`, `tunnel_checks`: the port for a tunnel's connector, in place of all the above; its tests.
- `proposals`: the names that a service's owner can accept for its base URL.
- `setup`: the steps that `colla domain add` and the dashboard show.
- `checks`: the findings of `colla domain check` and `colla doctor`.
"""
