"""Automated checks of the manual: generated tables are current, links resolve, and the commands shown exist."""

import json
import re
import shlex
import shutil
import subprocess
import sys
from functools import cache
from html import unescape
from pathlib import Path

import click
import pytest

import gossip_grpc
from gossip_grpc import client
from gossip_grpc.cli.root import root
from scripts.docs.generate import filled
from scripts.docs.schema import messages
from tests.support.releases import RELEASES

ROOT = Path(__file__).parents[2]
OUTSIDE = [
    "README.md",
    "CONTRIBUTING.md",
    "CHANGELOG.md",
    "tests/field/README.md",
    *sorted(ROOT.glob("gossip_grpc/**/*.md")),
    *sorted(ROOT.glob("examples/*/README.md")),
]
"""Documentation outside docs/."""


def run(tree: Path, *command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", *command], cwd=tree, check=False, capture_output=True, text=True, timeout=900
    )


def generate(tree: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    return run(tree, "scripts.docs.generate", *arguments)


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A copy of the documentation and the schema that shares everything else with the working tree."""
    for entry in ROOT.iterdir():
        if entry.name in ("docs", "proto", "scripts"):
            shutil.copytree(entry, tmp_path / entry.name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            (tmp_path / entry.name).symlink_to(entry)
    (tmp_path / "build").unlink(missing_ok=True)
    return tmp_path


# Generated tables


@pytest.mark.real
def test_the_generated_tables_are_fresh() -> None:
    done = generate(ROOT, "--check")
    assert done.returncode == 0, done.stderr


@pytest.mark.real
def test_a_changed_schema_comment_makes_its_page_stale_until_it_is_regenerated(tree: Path) -> None:
    schema = tree / "proto" / "gossip" / "v1" / "kv.proto"
    schema.write_text(schema.read_text().replace("// Reads one key.", "// Fetches one key."))

    done = generate(tree, "--check", "docs/api.md")

    assert (done.returncode, done.stderr) == (1, "api.md is stale: run `make docs` and commit\n")
    assert generate(tree, "docs/api.md").stdout == "written: api.md\n"
    assert "| `Get` | Fetches one key. | " in (tree / "docs" / "api.md").read_text()


@pytest.mark.real
def test_a_comment_that_is_missing_or_names_an_unknown_setting_is_rejected(tree: Path) -> None:
    with (tree / "proto" / "gossip" / "v1" / "common.proto").open("a") as schema:
        schema.write("\n// At most `max_bare_bytes`.\nmessage Added {\n  string bare = 1;\n}\n")
    done = generate(tree, "docs/api.md")
    assert done.returncode == 2
    assert re.search(r"common.proto:\d+ has no comment", done.stderr)
    assert "names `max_bare_bytes`, which is no setting" in done.stderr


@pytest.mark.parametrize("words", ["See the setting `pace`.", "export GOSSIP_SEEDS=a:1"])
def test_a_page_that_names_an_unknown_setting_is_rejected(words: str) -> None:
    with pytest.raises(ValueError, match="there is no setting"):
        filled(words)


def test_a_row_is_updated_from_the_code_and_keeps_its_handwritten_columns() -> None:
    page = (ROOT / "docs" / "errors.md").read_text()
    wrong = page.replace("`NO_DISK`<br>FAILED_PRECONDITION", "`NO_DISK`<br>INTERNAL")
    assert wrong != page
    assert filled(wrong) == page


def test_an_error_without_an_explanation_is_rejected() -> None:
    page = re.sub(r"\| `NO_DISK`.*\n", "", (ROOT / "docs" / "errors.md").read_text())
    with pytest.raises(ValueError, match="add a row for `NO_DISK`"):
        filled(page)


def test_the_api_reference_has_every_service_for_clients() -> None:
    schema = "".join(path.read_text() for path in (ROOT / "proto").rglob("*.proto"))
    headings = re.findall(r"^## (\w+Service)$", (ROOT / "docs" / "api.md").read_text(), re.MULTILINE)
    assert {*headings, "PeerService", "PeerHistoryService", "PeerDiscoveryService"} == set(
        re.findall(r"^service (\w+)", schema, re.MULTILINE)
    )


def test_the_api_reference_has_the_type_and_the_comment_of_each_field() -> None:
    page = "\n".join(messages())
    for row in ("`key` | string", "`entries` | repeated [Entry](#entry)", "`tags` | map of string to string"):
        assert f"\n| {row} | " in page
    assert "|  |" not in page


def test_every_public_metric_has_a_row() -> None:
    facts = (ROOT / "tests" / "compatibility" / "surface" / "facts.txt").read_text()
    promised = re.findall(r"^metric (gossip_\w+?)(?:_count|_sum|_bucket|_created)?:", facts, re.MULTILINE)
    rows = re.findall(r"^\| `(\w+)`", (ROOT / "docs" / "metrics.md").read_text(), re.MULTILINE)
    assert set(rows) == set(promised)


# The site


def check_python_reference(html: str) -> None:
    """Checks that every exported class and its public members have an entry, and generated methods a signature."""
    entries = {".".join(name.split(".")[-2:]) for name in re.findall(r'id="(gossip_grpc[\w.]+)"', html)}
    exported = {name for name in (*gossip_grpc.__all__, *client.__all__) if name[0].isupper() and not name.isupper()}
    assert exported <= {entry.partition(".")[2] for entry in entries}
    facts = (ROOT / "tests" / "compatibility" / "surface" / "facts.txt").read_text()
    members = set(re.findall(r"^python ((?:Async)?Client\.\w+|\w+(?:Kind|Result|Event)\.\w+)", facts, re.MULTILINE))
    assert members
    assert members <= entries

    text = "".join(unescape(re.sub(r'<(?:"[^"]*"|[^">])*>', "", html)).split())
    assert "get(key:str,*,timeout:float|None=None)->set[Value]" in text.replace(",)", ")")
    assert "diagnose()->AsyncResultStream[tuple[str,str]]" in text
    assert "ClientCall" not in text


@pytest.mark.long
def test_the_site_builds_cleanly_with_a_complete_python_reference_and_no_external_resources(tmp_path: Path) -> None:
    done = run(ROOT, "mkdocs", "build", "--site-dir", str(tmp_path))

    assert done.returncode == 0, done.stderr
    check_python_reference("".join(page.read_text() for page in (tmp_path / "python-api").glob("*.html")))
    index = json.loads((tmp_path / "search" / "search_index.json").read_text())["docs"]
    guide = next(entry for entry in index if entry["location"] == "conditional-writes.html")
    assert "compare-and-swap" in guide["tags"]
    assert 'id="keyvalueservicelistrequest"' in (tmp_path / "api-messages.html").read_text()
    assert (tmp_path / "source" / "proto" / "gossip" / "v1" / "kv.proto.html").exists()
    for page in tmp_path.rglob("*.html"):
        loaded = re.findall(r"<(?:script|link|img|iframe)\b[^>]*?(?:src|href)=\"?([^\s\">]+)", page.read_text())
        assert not [link for link in loaded if "//" in link], page
    for style in tmp_path.rglob("*.css"):
        assert not re.search(r"url\(\"?(https?:)?//|@import", style.read_text()), style


@pytest.mark.long
def test_broken_links_fail_the_build(tree: Path) -> None:
    for other in [*tree.glob("*.md"), *tree.glob("docs/**/*.md")]:  # the test above renders the real pages
        other.unlink()  # it may be a link into the working tree
        other.write_text("# Title\n")
    with (tree / "docs" / "index.md").open("a") as page:
        page.write(
            "\n[a](gone.md) [b](cli.md#gone) [c](#gone) [d](../gone/there.py) [e](http://host.example) "
            "[f](https://host) `[g](gone.md)`\n"
        )

    done = run(tree, "mkdocs", "build", "--site-dir", str(tree / "out"))

    assert done.returncode == 1
    # The pages beside the code are not emptied, so their links to the emptied pages break too.
    told = [line for line in done.stderr.splitlines() if re.match(r"WARNING[ -]+(Doc file '|docs/)index.md", line)]
    for link in ("gone.md", "cli.md#gone", "#gone", "../gone/there.py", "http://host.example", "https://host"):
        assert [line for line in told if f"'{link}'" in line], link
    assert len(told) == 6


# Links and commands in what is read on GitHub


@cache
def anchors(path: Path) -> set[str]:
    text = re.sub(r"```.*?```", "", path.read_text(), flags=re.DOTALL)
    if path.name == "api-messages.md":
        text += "\n".join(messages())
    headings = re.findall(r"^#+ (.*)$", text, re.MULTILINE) + re.findall(r'<a id="([\w-]+)">', text)
    return {re.sub(r"[^\w\- ]", "", heading).lower().replace(" ", "-") for heading in headings}


PAGES_READ = [ROOT / name for name in OUTSIDE] + sorted((ROOT / "docs").rglob("*.md"))


@pytest.mark.parametrize("page", PAGES_READ, ids=lambda page: str(page.relative_to(ROOT)))
def test_relative_links_lead_to_files_and_headings_that_exist(page: Path) -> None:
    text = re.sub(r"```.*?```|`[^`\n]*`", "", page.read_text(), flags=re.DOTALL)
    for link in re.findall(r"\]\(([^)\s]+)", text):
        if "://" in link:
            continue
        name, _, heading = link.partition("#")
        target = (page.parent / name).resolve() if name else page
        assert target.exists(), link
        assert not heading or heading in anchors(target), link


def test_every_page_is_in_the_navigation() -> None:
    listed = set(re.findall(r" /?([\w/-]+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE))
    assert {page.relative_to(ROOT / "docs").as_posix() for page in (ROOT / "docs").rglob("*.md")} <= listed


@pytest.mark.parametrize("commit", [*RELEASES.values(), None], ids=[*RELEASES, "current"])
def test_links_in_released_programs_and_alerts_keep_working(commit: str | None) -> None:
    search = ["git", "grep", "-IohE", r"docs/[a-z0-9/-]+\.md(#[a-z0-9_-]+)?", *([commit] if commit else [])]
    shipped = ["gossip_grpc", "go", "gen", "proto", "deploy", "pyproject.toml"]
    links = subprocess.check_output([*search, "--", *shipped], cwd=ROOT, text=True, timeout=60).split()
    assert any(link.endswith("#gossipnodedown") for link in links)
    for link in sorted(set(links)):
        page, _, heading = link.partition("#")
        assert (ROOT / page).exists(), link
        assert not heading or heading in anchors(ROOT / page), link


def shown(page: Path) -> list[str]:
    """The commands of gossip-grpc in the shell sessions and scripts of a page."""
    blocks = re.findall(r"^ *```(console|sh|bash|shell)\n(.*?)^ *```", page.read_text(), re.MULTILINE | re.DOTALL)
    commands = []
    for language, block in blocks:
        prompt = r"\$ " if language == "console" else ""
        commands += re.findall(rf"^ *{prompt}(?:\w+=\S+ +)*gossip-grpc (.*)", block.replace("\\\n", " "), re.MULTILINE)
    return commands


COMMANDS = sorted({command for page in PAGES_READ for command in shown(page)})


@pytest.mark.parametrize("shown_command", COMMANDS)
def test_commands_that_are_shown_exist_with_their_options(shown_command: str) -> None:
    words = shlex.split(re.split(r"\s[|<>#]|\s&&", shown_command)[0])
    command: click.Command = root
    context = click.Context(root)
    options: set[str] = set()
    before = ""
    for word in [*words, ""]:
        options |= {option for parameter in command.get_params(context) for option in parameter.opts}
        if isinstance(command, click.Group) and not word.startswith("-") and not before.startswith("-"):
            found = command.get_command(context, word)
            assert found or (not word and command.invoke_without_command), f"there is no command {word!r}"
            if found:
                command, context = found, click.Context(found, parent=context)
        elif re.match(r"--?[a-z]", word) and "--" not in words[: words.index(word)]:
            assert word.partition("=")[0] in options, word
        before = word
