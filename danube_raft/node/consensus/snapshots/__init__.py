"""Transfers snapshots between nodes, and purges the log behind them."""
