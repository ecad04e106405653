"""One volume replica on the event loop: its role, its versions and its room on the disk."""
