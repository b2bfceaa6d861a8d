"""Keeps the store small: lease expiry, compaction and large deletes, in steps that do not stall other writes."""
