"""A file that cannot be examined does not count as missing."""

import ast
import errno
import os
from pathlib import Path

import pytest

import gossip_grpc
from gossip_grpc.common import paths

PREDICATES = (paths.exists, paths.is_file, paths.is_dir)


def test_a_path_is_a_file_or_a_directory_or_missing(tmp_path):
    (file := tmp_path / "file").touch()
    assert [test(file) for test in PREDICATES] == [True, True, False]
    assert [test(tmp_path) for test in PREDICATES] == [True, False, True]
    for missing in (tmp_path / "other", file / "below", tmp_path / "a\0b"):
        assert [test(missing) for test in PREDICATES] == [False, False, False]


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES])
@pytest.mark.parametrize("test", PREDICATES)
def test_any_other_error_is_raised(tmp_path, monkeypatch, test, number):
    def fail(*_, **__):
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", fail)
        with pytest.raises(OSError, match=os.strerror(number)):
            test(tmp_path)


@pytest.mark.no_cover
def test_the_package_calls_no_method_of_pathlib_that_hides_errors():
    found = [
        f"{path}:{node.lineno}: {ast.unparse(node)}"
        for path in Path(gossip_grpc.__file__).parent.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.Call)
        and not node.args
        and getattr(node.func, "attr", "") in {test.__name__ for test in PREDICATES}
    ]
    assert not found, "\n".join(["use gossip_grpc.common.paths:", *found])
