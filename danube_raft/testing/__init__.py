"""The faults and the keys behind the fixtures of `pytest_plugin.py`. Applications use them through the fixtures."""
