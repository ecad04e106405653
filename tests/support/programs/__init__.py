"""Programs that tests deploy, both ours and other people's, and clients for them."""
