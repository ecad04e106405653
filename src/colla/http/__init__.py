"""The parts of HTTP and TLS that several of colla's servers and clients share."""
