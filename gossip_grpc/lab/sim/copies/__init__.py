"""Waits for copies and `leave --wait` in the simulator: a driver for core/copies/, clients, checkers and schedules."""
