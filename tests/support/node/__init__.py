"""Stand-ins for what a node talks to: its peers, backup repositories, alert servers and releases."""
