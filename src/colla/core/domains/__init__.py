"""The group's DNS domains: who owns them, which gateways serve them, and when certificates are renewed."""
