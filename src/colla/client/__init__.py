"""`colla.Client`, the Python client of the local API."""
