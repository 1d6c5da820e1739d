"""Runs a node as a standalone process: signals, systemd notifications and garbage collector tuning."""
