"""The cluster's configurations, by log index.

- A configuration is a log entry. It takes effect as soon as it is appended, whether or not it is committed (§6 of the
  Raft paper).
- If the entry is truncated, the previous configuration takes effect again.
- A snapshot carries the configuration as of its last index, which replaces all earlier configurations.
- A node without a configuration does not belong to a cluster yet. It votes and appends, but never campaigns.
- A node may campaign if it is a voter in the latest configuration, or in an earlier configuration that may still be the
  last committed configuration. If the latest was never committed, this may be the only node that can be elected.

This module only tracks the log. `membership_change.py` proposes membership changes.
"""

from __future__ import annotations

from typing import NamedTuple

from danube_raft.wire.entry import Configuration, unpack_configuration


class ConfigurationEntry(NamedTuple):
    """A configuration, and the log index at which it took effect."""

    entry_index: int
    configuration: Configuration


_NO_CONFIGURATION = ConfigurationEntry(0, Configuration())


class Membership:
    """The configurations in the log, in the order of their indexes."""

    __slots__ = ("_history", "_member_ids", "configuration", "outgoing", "voters")

    def __init__(self, stored_configurations: tuple[tuple[int, bytes], ...]) -> None:
        self._history = [
            ConfigurationEntry(index, unpack_configuration(payload)) for index, payload in stored_configurations
        ]
        self._activate_latest_configuration()

    def append(self, index: int, configuration: Configuration) -> None:
        """Activate `configuration`, which was appended at `index`."""
        assert not self._history or self._history[-1].entry_index < index, "configurations are appended in order"
        self._history.append(ConfigurationEntry(index, configuration))
        self._activate_latest_configuration()

    def truncate(self, first_index: int) -> None:
        """Drop the configurations from index `first_index` on."""
        while self._history and self._history[-1].entry_index >= first_index:
            self._history.pop()
        self._activate_latest_configuration()

    def install_snapshot(self, index: int, configuration: Configuration) -> None:
        """Replace the configurations up to `index` with a snapshot's configuration. Later configurations are kept."""
        later_configurations = [entry for entry in self._history if entry.entry_index > index]
        self._history = [ConfigurationEntry(index, configuration), *later_configurations]
        self._activate_latest_configuration()

    def configuration_at(self, index: int) -> Configuration:
        """The configuration in force after the entry at `index`."""
        return self.configuration_entry_at(index).configuration

    def can_campaign(self, node_id: int, commit_index: int) -> bool:
        """Whether `node_id` is a voter in a configuration that is committed or may still be."""
        for index, configuration in reversed(self._history):
            if node_id in configuration.voters or node_id in configuration.outgoing:
                return True
            if index <= commit_index:
                return False
        return False

    @property
    def index(self) -> int:
        """Index of the newest configuration; 0: there is none."""
        return self._history[-1].entry_index if self._history else 0

    def configuration_entry_at(self, index: int) -> ConfigurationEntry:
        """The newest configuration up to `index`, or an empty configuration at index 0 if there is none."""
        return next((entry for entry in reversed(self._history) if entry.entry_index <= index), _NO_CONFIGURATION)

    def has_member(self, node_id: int) -> bool:
        """Whether `node_id` is a member or a voter being removed. Always true until there is a configuration."""
        return not self._member_ids or node_id in self._member_ids

    def is_sole_voter(self, node_id: int) -> bool:
        """Whether `node_id` alone is a quorum."""
        return self.voters == (node_id,) and not self.outgoing

    def was_always_sole_voter(self, node_id: int) -> bool:
        """Whether `node_id` is the sole voter of every configuration in the log."""
        return bool(self._history) and all(
            configuration.voters == (node_id,) and not configuration.outgoing for _, configuration in self._history
        )

    def peer_ids(self, node_id: int) -> tuple[int, ...]:
        """All nodes but `node_id` that receive entries."""
        member_ids = [member.node_id for member in self.configuration.members]
        return tuple([member for member in member_ids if member != node_id])

    def other_voters(self, node_id: int) -> tuple[int, ...]:
        """All nodes but `node_id` whose vote counts."""
        voter_ids = dict.fromkeys((*self.voters, *self.outgoing))
        return tuple([voter for voter in voter_ids if voter != node_id])

    def _activate_latest_configuration(self) -> None:
        self.configuration = self._history[-1].configuration if self._history else Configuration()
        self._member_ids = frozenset([member.node_id for member in self.configuration.members])
        self.voters = self.configuration.voters
        self.outgoing = self.configuration.outgoing
