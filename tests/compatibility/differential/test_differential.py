"""The working tree gives the results of the last release, and `client.channel` those of a plain gRPC channel."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.compatibility.differential import compare, node_calls
from tests.compatibility.differential.compare import describe_differences, find_differences
from tests.support.releases import LAST, RELEASES, ROOT

HOW_TO_ACCEPT = "If a difference is intended, add it to docs/upgrades.md and to differential/accepted.py."


def test_the_script_names_every_rpc():
    source = Path(node_calls.__file__).read_text()
    missing = [
        name for name in node_calls.METHODS if f'"{name}"' not in source and not node_calls.is_between_nodes(name)
    ]
    assert not missing, f"The differential test does not call {', '.join(missing)}. {compare.HOW_TO_COVER}"


@pytest.mark.parametrize(
    ("old", "new", "places"),
    [
        ({"get": {"value": 1}}, {"get": {"value": 1, "added": 2}, "added call": {}}, []),
        ({"get": {"value": 1, "lost": 2}}, {"get": {"value": 3}}, ["get/value", "get/lost"]),
        ({"list": [{"key": "a"}]}, {"list": [{"key": "b"}]}, ["list/0/key"]),
        ({"list": [1]}, {"list": [1, 2]}, ["list"]),
        ({"status": {"count": None}}, {"status": {"count": {"writes": 1}}}, ["status/count"]),
        ({"work": {"CPU seconds": 0.002}}, {"work": {"CPU seconds": 0.004}}, []),
        ({"work": {"CPU seconds": 0.002}}, {"work": {"CPU seconds": 0.03}}, ["work/CPU seconds"]),
    ],
)
def test_a_lost_or_changed_result_is_a_difference_but_an_added_one_is_not(old, new, places):
    assert [one.where for one in find_differences(old, new)] == places


@pytest.mark.long
def test_the_working_tree_gives_the_results_of_the_last_release_and_of_a_plain_channel(tmp_path):
    release = compare.unpack_package(LAST, tmp_path)
    with ThreadPoolExecutor() as pool:  # the nodes spend most of their minute waiting
        nodes = pool.submit(compare.compare_nodes, release, ROOT)
        changes, deviations = compare.compare_channels(release, ROOT)
        # gRPC's own retries have races on a loaded machine. A fault of ours there shows in a second run too.
        if deviations and all(one.where.startswith("retries") for one in deviations):
            first = {one.where for one in deviations}
            changes, deviations = (
                [one for one in found if one.where in first or not one.where.startswith("retries")]
                for found in compare.compare_channels(release, ROOT)
            )
        differences, results = nodes.result()
    uncovered = compare.list_uncovered_methods(results)
    assert not uncovered, f"No call of {', '.join(uncovered)} has succeeded. {compare.HOW_TO_COVER}"
    assert results["single daemon: ClusterService.GetStatus at the end"]["responses"][0]["problems"] == []
    found = {
        f"Results differ from the last release. {HOW_TO_ACCEPT}": compare.remove_accepted(differences, LAST),
        "client.channel differs from a plain channel.": deviations,
        "client.channel differs from the last release.": changes,
    }
    if report := "\n".join(f"{heading}\n{describe_differences(some)}" for heading, some in found.items() if some):
        pytest.fail(report)


@pytest.mark.soak
def test_the_comparison_finds_six_breaks_of_0_8_0(tmp_path):
    old, new = (compare.unpack_package(RELEASES[name], tmp_path) for name in ("0.7.0", "0.8.0"))
    found = {one.where for one in [*compare.compare_channels(old, new)[0], *compare.compare_nodes(old, new)[0]]}
    assert found >= {
        "retries, unavailable after headers, unary/executions",
        "default, no instance, resubscribing/nested",
        "done_writing, aio upload write/stored",
        "default, no instance, unary/error/class",
        "single daemon: work of a status/CPU seconds",
        "single daemon: CounterService.Reset repeated/responses/0/session/dots",
    }


@pytest.mark.soak
def test_the_comparison_finds_a_cache_that_lists_an_overwritten_value(tmp_path):
    cache = shutil.copytree(ROOT / "gossip_grpc", tmp_path / "gossip_grpc") / "watch/encoded_keys.py"
    stale = "(len(cached.records), cached.records[-1]) != (len(records), records[-1])"
    cache.write_text(cache.read_text().replace("cached.records != records", stale))
    differences, _ = compare.compare_nodes(ROOT, tmp_path, linger=0)
    assert (
        "single daemon: KeyValueService.List after an overwrite, first/responses/0/100",
        "new",
        "old 100",
    ) in differences
