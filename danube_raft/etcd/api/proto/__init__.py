"""The `.proto` files of the etcd API, and the descriptor set compiled from them. `messages.py` loads the latter."""
