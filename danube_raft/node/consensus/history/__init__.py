"""Checks that the logs of all nodes have the same history, and the evidence if they do not."""
