"""Long texts and lists stay readable on a terminal."""

import sys

import pytest

from gossip_grpc.cli import show


def test_only_the_first_of_many_ranges_are_shown():
    assert show.format_ranges([(number, number) for number in range(2, 4002, 2)]) == "2, 4, 6, 8, 10 and 1,995 more"


@pytest.mark.parametrize(("is_terminal", "separator"), [(True, "\n  "), (False, " ")])
def test_a_problem_wraps_between_words_only_on_a_terminal(capsys, monkeypatch, is_terminal, separator):
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    show.print_item("The node at shop-twelve fails.")
    assert capsys.readouterr().out == f"- The node at{separator}shop-twelve fails.\n"
