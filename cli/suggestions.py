"""Suggests the equivalent `danube-raft` command for commands of etcdctl, redis-cli, consul and zkCli."""

from __future__ import annotations

from typing import Any

from typer.core import TyperGroup

MAX_COMMAND_WORDS = 3
"""Maximum number of words in a command of another tool."""

_ALIASES_BY_SUGGESTED_COMMAND = {
    "--help": "help",
    "--version": "version",
    "bench": "benchmark, check perf",
    "cas KEY VALUE --absent": "create, setnx",
    "compact": "compaction",
    "delete": "del, kv delete, remove, rm, unlink",
    "delete PREFIX --prefix": "deleteall, rmr",
    "digest": "endpoint hashkv",
    "doctor": "alarm, check, cluster health, health, node health",
    "export": "kv export",
    "get": "cat, exists, kv, read",
    "get / --prefix --count": "dbsize",
    "get KEY --output json": "stat",
    "get PREFIX --prefix --count": "count",
    "get PREFIX --prefix --keys-only": "keys, scan",
    "history": "log, revisions, versions",
    "import": "kv import",
    "lease keep-alive": "lease keepalive",
    "lease list": "lease ls",
    "lease show": "lease get, lease status, lease time-to-live, lease timetolive, lease ttl, ttl",
    "ls": "list",
    "members": "cluster members, cluster nodes, member, members list, members ls, node list, node ls, operator",
    "members add": "member add",
    "members promote": "member promote",
    "members remove": "member remove, operator raft remove-peer",
    "members transfer": "move-leader",
    "next-id": "incr, incrby",
    "node recover": "node restore",
    "node recover --from SNAPSHOT": "snapshot restore",
    "node start": "node run, run, serve, server, start",
    "node status": "cluster info, cluster status, endpoint, info, node info, ping, status",
    "put": "kv put, set, write",
    "put KEY VALUE --ttl TIME": "expire",
    "restore PREFIX --revision N": "revert, rollback, undelete, undo",
    "role grant": "role grant-permission",
    "role list": "role ls",
    "role remove": "role del, role delete",
    "role revoke": "role revoke-permission",
    "role show": "role get",
    "snapshot save": "backup, bgsave, dump, save",
    "snapshot status": "snapshot check, snapshot inspect, snapshot verify",
    "top": "monitor, slowlog",
    "txn": "multi, transaction",
    "ui": "dashboard, gui, web",
    "user password set": "user passwd",
    "user list": "user ls",
    "user remove": "user del, user delete",
    "user set": "acl, setacl",
    "user show": "user get",
    "watch": "addwatch, monitor, psubscribe, subscribe",
}
"""The commands of other tools, by the equivalent `danube-raft` command."""

COMMAND_SUGGESTIONS = {
    alias: suggestion for suggestion, aliases in _ALIASES_BY_SUGGESTED_COMMAND.items() for alias in aliases.split(", ")
}
"""Suggestions by the words that follow `danube-raft`. The longest match wins."""

OPTION_SUGGESTIONS = {
    "--command-timeout": "--timeout",
    "--server": "--endpoints",
    "--write-out": "--output",
    "-w": "--output",
}
"""Options of other tools, and the equivalent global options."""


class SuggestingGroup(TyperGroup):
    """A command group that suggests the equivalent when the user types a command of another tool."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Override click's lookup. Raises a usage error if the command does not exist."""
        if not ctx.resilient_parsing and self.get_command(ctx, args[0]) is None:
            _, *group_words = ctx.command_path.split()
            words = [word.lower() for word in [*group_words, *args[:MAX_COMMAND_WORDS]]]
            for word_count in range(MAX_COMMAND_WORDS, len(group_words), -1):
                if suggestion := COMMAND_SUGGESTIONS.get(" ".join(words[:word_count])):
                    ctx.fail(f"No such command '{args[0]}': use `danube-raft {suggestion}`")
        return super().resolve_command(ctx, args)
