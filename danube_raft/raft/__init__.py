"""The Raft core: no I/O, no clock, no randomness. Start reading at `core.py`.

The modules cite sections of two publications by Diego Ongaro:

- the Raft paper, with John Ousterhout: "In Search of an Understandable Consensus Algorithm (Extended Version)", 2014
- the Raft dissertation: "Consensus: Bridging Theory and Practice", Stanford University, 2014
"""
