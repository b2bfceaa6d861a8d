"""The subcommands of `danube-raft`, one module per noun.

Commands that need several modules have packages of their own.
"""
