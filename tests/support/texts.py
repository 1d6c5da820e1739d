"""Text that tends to be mangled, for property tests."""

import random

from hypothesis import strategies as st

ORDINARY = ["é", "日本", "\xa0", "\u3000", "\u200c", "\u200f", "می\u200cخواهم", "🎉", "👩\u200d💻", "\U0001fae9"]  # noqa: RUF001
CONTROLS = ["\n", "\r", "\t", "\x1b", "\x7f", "\x85", "\u2028", "\u2029", "\u202e", "\u2066"]
SYNTAX = [
    *"\"'\\$%#;{}:-*&<>,` n",
    "  ",
    "$pid",
    "${HOME}",
    "$(HOME)",
    "%[env(HOME)]",
    "{{ env `HOME` }}",
    "base64:",
    "\ufeff",
    "\uffff",
]
PIECES = [*ORDINARY, *CONTROLS, *SYNTAX]

texts = st.lists(st.sampled_from(PIECES) | st.characters(codec="utf-8", exclude_characters="\0"), max_size=6).map(
    "".join
)


def sample_texts(count, pieces=PIECES):
    """Each piece and seeded combinations, for a test that starts a program and so tries all its texts at once."""
    chance = random.Random(0)
    return list(dict.fromkeys([*pieces, *("".join(chance.choices(pieces, k=4)) for _ in range(count))]))
