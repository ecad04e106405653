"""Where the project publishes its releases, and the key that signs them. RELEASING.md says how to set both.

This is the only place that names them. `make release`, the install script and `colla upgrade` read them here.
"""

DOWNLOAD_URL = ""
"""The address of the directory with the files of the latest release, without a final slash."""
PUBLIC_KEY = ""
"""The Ed25519 key that signs `SHA256SUMS`, as `ssh-keygen` writes it: `ssh-ed25519 AAAA...`."""
