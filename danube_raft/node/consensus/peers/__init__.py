"""The other nodes: their addresses and their identities."""
