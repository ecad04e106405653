"""The web dashboard: its static files, and the handlers with which a node serves it."""
