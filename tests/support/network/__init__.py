"""Test networks in namespaces, with their routers, relays, name servers and hostile clients."""
