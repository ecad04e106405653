"""Services that keep what people write: who may write, and who keeps it."""
