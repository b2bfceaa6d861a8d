"""Generates docs/reference/ from the code. Each module renders one page."""
