"""The common prefix of keys or topics. Python 3.15 deprecates `os.path.commonprefix`."""

from collections.abc import Collection


def find_common_prefix(names: Collection[str]) -> str:
    """Return the longest text with which all names begin; empty if there are no names."""
    first, last = min(names, default=""), max(names, default="")
    return next((first[:index] for index, letter in enumerate(first) if letter != last[index]), first)
