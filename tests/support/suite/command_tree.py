"""The tree of the commands of `danube-raft`."""


def walk_commands(command, words=()):
    """All commands with the words that name them."""
    yield words, command
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from walk_commands(subcommand, (*words, name))
