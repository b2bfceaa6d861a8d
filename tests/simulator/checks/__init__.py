"""The invariants that the simulator checks. Start at `facts.py`, their input, and `online.py`."""
