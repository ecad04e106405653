"""The types that are stored or sent, and sample values of them."""
