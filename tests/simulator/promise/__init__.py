"""Checks that a healthy quorum keeps serving under every mix of lasting faults of the other nodes.

`combinations.py` chooses the faults, `faults.py` injects them, `simulation.py` runs one combination and states the
requirements, and `campaign.py` runs many for `scripts/simulate --promise`. `stalemate.py` has the faults that leave no
healthy quorum.
"""
