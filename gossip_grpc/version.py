"""The version of this package, and the only place that it is in."""

__version__ = "0.2.0"
