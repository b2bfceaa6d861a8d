"""The other nodes: their addresses, their identities and what their releases support."""
