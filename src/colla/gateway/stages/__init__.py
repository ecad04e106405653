"""The five stages of a request through the gateway. `colla.gateway.pipeline` runs them in order."""
