"""The procedures that change a data directory."""

PROCEDURES = []
