"""Shows that a refactoring has not changed behavior, by comparing the traces of two versions: `scripts/traces`.

A *trace* has everything that the nodes and clients of one seeded scenario send, log and return, with its virtual time.
Each version runs its own copy of the scenarios, so a refactoring may change what they import, but not what they do.
"""
