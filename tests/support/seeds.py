"""Ranges of seeds on the command line."""


def parse_seeds(text: str) -> range:
    """Parse an inclusive range, written as `A..B`."""
    first, _, last = text.partition("..")
    return range(int(first), int(last) + 1)
