"""A seeded fuzzer of the Raft core alone, without codecs, sockets or a key-value store.

- `driver.py` runs the cores, their disks and the network in virtual time.
- `actions.py` has the requests and the faults, from which each seed draws its own mix.
- `invariants.py` checks every output of every core.
"""
