"""Runs the same calls on two versions of the package, without faults, and compares the results."""
