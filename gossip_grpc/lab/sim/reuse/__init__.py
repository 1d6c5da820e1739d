"""Schedules and planted faults for addresses and disks that pass from one cluster to another."""
