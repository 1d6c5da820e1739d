"""Which stage a test belongs to."""

import pytest

from tests.support.releases import ROOT
from tests.support.stages import FOLDERS, find_stage, may_have_tests


@pytest.mark.parametrize(
    ("path", "marks", "fixtures", "stage"),
    [
        ("tests/new/test_a.py", [], [], "virtual"),
        ("tests/test_features.py", ["asyncio"], ["tmp_path"], "fast"),
        ("tests/core/crdt/test_a.py", [], [], "fast"),
        ("tests/core/test_a.py", [], [], "pure"),
        ("tests/hosts/test_a.py", [], [], "real"),
        ("tests/new/test_a.py", ["real"], [], "real"),
        ("tests/docs/test_a.py", [], ["grpcurl"], "real"),
        ("tests/core/test_a.py", ["real", "long"], [], "long"),
        ("tests/node/web/test_a.py", ["long"], ["page", "browser"], "browser"),
        ("tests/core/test_a.py", ["long", "soak"], [], "soak"),
    ],
)
def test_a_test_gets_its_stage_from_its_needs_and_that_stage_imports_its_file(path, marks, fixtures, stage):
    assert find_stage(path, marks, fixtures) == stage
    assert may_have_tests(path, [stage])


def test_a_stage_without_a_mark_imports_only_its_folders():
    assert not may_have_tests("tests/node/server/test_a.py", ["fast", "pure"])


def test_every_listed_folder_exists():
    assert [prefix for prefix in " ".join(FOLDERS.values()).split() if not any(ROOT.glob(f"tests/{prefix}*"))] == []
