"""A deterministic simulator in the style of FoundationDB's: whole clusters run in one thread, in virtual time.

The nodes run the product's real handlers. Only their disks, network, clocks and event loops are simulated. One seed
determines the settings, the workload and the faults, so every failure can be replayed. Start with `simulation.py`.

- Model: `schedule.py`, `node.py`, `process.py`, `disk.py`, `network.py`, `connections.py`, and the in-memory storage in
  `memory_*.py`, which unit tests also use.
- Clients: `client.py`, `watcher.py`, `workload.py` and `*_workload.py`. Their operations form the history.
- Faults: `faults.py` plans them, and `nemesis.py` injects them.
- Invariants: `checks/`. Online checks observe *facts* during the run, and history checks run after it.
- Runner: `run.py` runs one seed and verifies coverage by counting *effects*. `shrink.py` minimizes a failure.
"""
