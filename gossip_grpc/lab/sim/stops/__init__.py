"""Schedules, a check and planted faults for members that stop or crash, and restart beyond a partition."""
