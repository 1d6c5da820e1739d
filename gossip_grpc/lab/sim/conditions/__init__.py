"""Conditional writes in the simulator: their clients, their checker, their schedules and their planted faults."""
