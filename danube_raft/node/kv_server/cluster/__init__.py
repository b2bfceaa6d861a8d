"""Services that concern all nodes: members, leadership, feature level, quota and digests."""
