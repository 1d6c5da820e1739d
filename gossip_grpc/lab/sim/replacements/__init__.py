"""Schedules, checks and planted faults for a member that returns after all data was replaced."""
