"""The client of the local API, and the client-side code that prepares deployments."""

from colla.client.client import Client

__all__ = ["Client"]
