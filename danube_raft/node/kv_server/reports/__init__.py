"""Status, diagnostics and load, of this node or of another member."""
