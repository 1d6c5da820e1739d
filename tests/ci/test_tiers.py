"""Which tier a test belongs to."""

from types import SimpleNamespace

import pytest

from tests.support import tiers

LONG, XDS, SOAK = pytest.mark.long.mark, pytest.mark.long(tier="xds").mark, pytest.mark.soak.mark


def find_tier(name, *marks, fixtures=()):
    def iter_markers(wanted):
        return (mark for mark in marks if mark.name == wanted)

    item = SimpleNamespace(nodeid=name, iter_markers=iter_markers, fixturenames=fixtures)
    item.get_closest_marker = lambda wanted: next(iter_markers(wanted), None)
    return tiers.find_tier(item)


def test_a_new_test_gets_its_tier_from_its_marks_and_its_folder():
    assert find_tier("tests/new/test_a.py::test_a") == "fast"
    assert find_tier("tests/new/test_a.py::test_a", LONG) == "long"
    assert find_tier("tests/new/test_a.py::test_a", LONG, fixtures=["page", "browser"]) == "browser"
    assert find_tier("tests/core/test_a.py::test_a", LONG) == "simulations"
    assert find_tier("tests/core/test_a.py::test_a", LONG, SOAK) == "soak"
    assert find_tier("tests/integrations/test_a.py::test_a", LONG) == "long"
    assert find_tier("tests/integrations/test_a.py::test_a", LONG, XDS) == "xds"
    with pytest.raises(pytest.UsageError, match="its folder has no tier 'xds'"):
        find_tier("tests/new/test_a.py::test_a", XDS)


def test_every_case_of_a_recorded_test_is_slow():
    recorded = tiers.SLOW_TESTS.read_text().splitlines()[0]
    assert [find_tier(recorded), find_tier(f"{recorded}[1]"), find_tier(f"{recorded}_too")] == ["slow", "slow", "fast"]


def test_an_extra_tier_imports_only_its_folders():
    paths = "tests/lab", "tests/lab/sim", "tests/lab/sim/test_a.py", "tests/lab/demo", "tests/test_a.py"
    assert [tiers.may_have_tests(path, ["simulations"]) for path in paths] == [True, True, True, False, False]
    assert all(tiers.may_have_tests(path, ["xds", "long"]) for path in paths)


def test_the_tests_with_the_slowest_cases_leave_the_fast_tier_except_those_of_the_features(tmp_path):
    cases = [
        ("a", "test_table[1]", 4),
        ("a", "test_table[2]", 4),
        ("a", "test_one", 7.5),
        ("features", "test_all", 84.5),
    ]
    lines = [f'<testcase classname="tests.test_{file}" name="{name}" time="{time}"/>' for file, name, time in cases]
    (report := tmp_path / "junit.xml").write_text(f"<testsuite>{''.join(lines)}</testsuite>")
    assert tiers.select_slow_tests(tiers.read_durations([report])) == ["tests/test_a.py::test_one"]
