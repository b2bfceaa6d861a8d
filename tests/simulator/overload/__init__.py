"""Checks on links of limited bandwidth that an overload ends with its cause, and never lowers the rate of successes.

`cases.py` chooses the links, the load and the disturbance. `writers.py` generates the load, partly with the clients of
`timer_client.py`. `simulation.py` runs one case and states the requirements. `promise/campaign.py` runs many.
"""
