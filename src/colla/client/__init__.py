"""The client of the local API (`colla.Client`), and the client-side code that prepares deployments."""
