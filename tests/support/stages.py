"""Gives each test exactly one stage, by its marks and its folder. docs/testing.md says when each stage runs."""

from collections.abc import Collection

FOLDERS = {
    "fast": "test_ common/test_ process/config/ node/wire/ core/crdt/ core/members/ core/replica/",
    "pure": "core/ lab/ docs/ bench/ proto/ compatibility/surface/ compatibility/differential/",
    "transports": "safety/ node/server/http2/",
    "real": """ci/ compatibility/release_check/ node/daemon/ deploy/ examples/ field/ go/ hosts/
        common/platforms/ sites/ stock_clients/""",
}
"""The paths within tests/ whose unmarked tests have a stage. The first match counts, and all others are `virtual`."""

MARKS = ("soak", "browser", "long", "real")
"""The marks that give a test the stage of their name, in the order of precedence."""

FIXTURE_MARKS = {
    # Chromium aborts its requests when the host's addresses change, so it must not run beside network namespaces.
    "browser": "browser",
    "firefox": "browser",
    **dict.fromkeys(("as_first", "grpcurl", "networks_possible", "small_disk"), "real"),
}
"""The fixtures that need root or other programs, and the mark that each implies."""

STAGES = ("fast", "pure", "virtual", "transports", *reversed(MARKS))


def find_stage(path: str, marks: Collection[str] = (), fixtures: Collection[str] = ()) -> str:
    """Return the stage of a test. Its path is relative to the repository."""
    implied = {*marks, *map(FIXTURE_MARKS.get, fixtures)}
    by_mark = [mark for mark in MARKS if mark in implied]
    inner_path = path.removeprefix("tests/")
    by_folder = [stage for stage, prefixes in FOLDERS.items() if inner_path.startswith(tuple(prefixes.split()))]
    return [*by_mark, *by_folder, "virtual"][0]


def may_have_tests(path: str, stages: Collection[str]) -> bool:
    """Whether a file is worth importing for these stages."""
    return not {find_stage(path), *MARKS}.isdisjoint(stages)
