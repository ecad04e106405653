"""The store of one volume replica: its versions in a SQLite file."""
