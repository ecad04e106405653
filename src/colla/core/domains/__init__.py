"""The group's names for HTTPS: its DNS domains with their gateways, and its root certificate for LANs."""
