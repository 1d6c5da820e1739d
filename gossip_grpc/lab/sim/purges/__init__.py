"""Checks of early purges."""
