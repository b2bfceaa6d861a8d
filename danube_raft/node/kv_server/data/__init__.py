"""Reads, writes, locks and watches of the stored data."""
