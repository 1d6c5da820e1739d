"""The common prefix of keys."""

import pytest

from gossip_grpc.common.prefixes import find_common_prefix


@pytest.mark.parametrize(
    ("names", "prefix"),
    [
        ([], ""),
        (["a/b"], "a/b"),
        (["ab", "a"], "a"),
        (["user/2", "us", "usa"], "us"),
        (["abc", "ac"], "a"),
        (["a", "b"], ""),
    ],
)
def test_the_common_prefix_ends_at_the_first_difference(names, prefix):
    assert find_common_prefix(names) == prefix
