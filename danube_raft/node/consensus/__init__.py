"""The consensus process: drives the Raft core, manages membership and transfers snapshots.

Start at `handler.py`, which drives the core and dispatches all other work to collaborators (`collaborator.py`). The
Raft algorithm itself is in `raft/`, including the elections. `forwarding.py` routes the kv-servers' requests to the
leader, and `report_relay.py` carries their requests for another member's report. `pauses.py` records when this
process was not running.

| package | purpose | start at |
|---|---|---|
| `peers/` | the other nodes' addresses, identities and capabilities | `known_nodes.py` |
| `membership/` | joining the cluster, and changes of its members | `discovery.py`, `member_changes.py` |
| `pings/` | measuring the links, disks and writes of the voters | `pinger.py` |
| `leadership/` | which voter should lead, and why the leader has changed | `succession.py`, `leader_changes.py` |
| `snapshots/` | transferring snapshots, and purging the log behind them | `snapshot_coordinator.py` |
| `history/` | checking that all logs have the same history | `history_check.py` |
| `faults/` | detecting faults of disk and memory (see `node/condition.py`) | `disk_space.py`, `disk_stall.py` |
"""
