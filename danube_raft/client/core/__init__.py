"""The parts that the synchronous and the asynchronous client share. This package imports neither of them."""
