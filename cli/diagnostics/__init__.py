"""`danube-raft doctor` and `top`.

`survey.py` queries all nodes, and the other modules evaluate the result. The web UI uses the same modules.
"""
