"""Connects the gateway to this node: its listeners, access checks and tunnels to other nodes."""
