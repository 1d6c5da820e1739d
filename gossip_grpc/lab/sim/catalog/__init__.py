"""Schedules, checks and planted faults for permanent registrations."""
