"""Interfaces to the operating system: host facts, inherited state, signals, logging and child processes."""
