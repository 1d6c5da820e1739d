"""mkdocs hooks that make links to files outside docs/ work on the site.

The pages link to such files by relative paths, which is correct on GitHub. On the site, a linked Markdown file becomes
a page, any other file becomes a page that shows its text, and a directory becomes its README or a list of its files. So
every link works without a repository host. External links are only checked for their form.

The hooks also add the gRPC messages to their page, because they are too many to commit.
"""

import logging
import posixpath
import re
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from mkdocs.structure.files import File, InclusionLevel

from scripts.docs import schema

if TYPE_CHECKING:
    from mkdocs.config.defaults import MkDocsConfig
    from mkdocs.structure.files import Files
    from mkdocs.structure.pages import Page

log = logging.getLogger("mkdocs.hooks.site_hooks")

ROOT = Path(__file__).resolve().parents[2]
_LANGUAGES = {
    ".go": "go",
    ".java": "java",
    ".proto": "protobuf",
    ".py": "python",
    ".rs": "rust",
    ".sh": "bash",
    ".toml": "toml",
    ".ts": "typescript",
    ".yml": "yaml",
}
# Matches links outside code: fenced blocks and `spans` match first, and are left unchanged.
_LINK = re.compile(r"```.*?```|`[^`\n]*`|(?P<before>\]\()(?P<target>[^)\s]+)(?P<after>[^)]*\))", re.DOTALL)


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add pages for the files outside docs/ that pages link to, transitively."""
    _places.clear()
    waiting = [(f"docs/{file.src_uri}", file.content_string) for file in files.documentation_pages()]
    for name in _NAMED:
        waiting += _add(name, files, config)
    while waiting:
        source, text = waiting.pop()
        for target in _targets(text):
            path = _resolve(source, target)
            if path and not _is_in_docs(path) and path not in _places and (ROOT / path).exists():
                waiting += _add(path, files, config)
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:  # noqa: ARG001 - mkdocs' signature
    """Rewrite links to files outside docs/ so that they point to the generated pages, and add hints for the search."""
    source = _sources.get(page.file.src_uri, f"docs/{page.file.src_uri}")
    page.meta.update(_SEARCH_HINTS.get(page.file.src_uri, {}))
    if page.file.src_uri == "api-messages.md":
        markdown = "\n".join((markdown, "", *schema.messages()))

    def rewrite_link(found: re.Match[str]) -> str:
        target = found["target"]
        if not target or target.startswith("#"):
            return found[0]
        if urlsplit(target).scheme:
            _check_external_link(target, source)
            return found[0]
        path, _, anchor = target.partition("#")
        place = _place(_resolve(source, path))
        if place is None:
            return found[0]  # mkdocs reports the broken link
        relative = posixpath.relpath(place, posixpath.dirname(page.file.src_uri) or ".")
        return f"{found['before']}{relative}{'#' if anchor else ''}{anchor}{found['after']}"

    return _LINK.sub(rewrite_link, markdown)


_SEARCH_HINTS: dict[str, dict[str, object]] = {
    "index.md": {"hide": ["toc"]},
    "conditional-writes.md": {"tags": ["compare-and-swap", "CAS", "transaction"]},
    "cluster-changes.md": {"tags": ["replace", "remove", "move", "decommission", "quorum", "wipe", "reset"]},
    "api-messages.md": {"search": {"boost": 0.3}},
    "changelog.md": {"search": {"boost": 0.3}},
}
"""Words that readers search for and a guide's headings lack, long pages that would crowd out the guides, and layout.

This is front matter, which is kept here because GitHub would show it above the page.
"""

_NAMED = {
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "contributing.md",
    "gossip_grpc/MEMORY.md": "memory-bounds.md",
    "gossip_grpc/README.md": "source-layout.md",
    "gossip_grpc/lab/sim/README.md": "simulation-scenarios.md",
}
"""Pages that mkdocs.yml has in its navigation."""

_places: dict[str, str] = {}
"""The imported files: path in the repository -> path on the site."""

_sources: dict[str, str] = {}
"""The reverse mapping, used to resolve an imported page's links against its original path."""


def _add(path: str, files: Files, config: MkDocsConfig) -> list[tuple[str, str]]:
    """Add a page for a file or directory. Returns the texts that must be scanned for further links."""
    here = ROOT / path
    if here.is_dir() and (here / "README.md").exists():
        _places[path] = _NAMED.get(f"{path}/README.md", f"source/{path}/README.md")
        return [] if f"{path}/README.md" in _places else _add(f"{path}/README.md", files, config)
    name = f"{path}/index.md" if here.is_dir() else path if here.suffix == ".md" else f"{path}.md"
    _places[path] = _NAMED.get(path, f"source/{name}")
    _sources[_places[path]] = path
    if here.is_dir():
        text = _page_header(path) + "".join(
            f"- [`{below.name}`]({here.name}/{below.name})\n" for below in sorted(here.iterdir()) if below.is_file()
        )
    elif here.suffix == ".md":
        text = here.read_text(encoding="utf-8")
    else:
        language = _LANGUAGES.get(here.suffix, "text")
        text = f"{_page_header(path)}````{language}\n{here.read_text(encoding='utf-8')}````\n"
    inclusion = InclusionLevel.INCLUDED if path in _NAMED else InclusionLevel.NOT_IN_NAV
    file = File.generated(config, _places[path], content=text, inclusion=inclusion)
    files.append(file)
    return [(path, text)] if here.suffix == ".md" or here.is_dir() else []


def _page_header(path: str) -> str:
    """The front matter and title of a source page: full width, and ranked low (schemas) or excluded in search."""
    search = "search:\n  boost: 0.2\n" if path.endswith(".proto") else "search:\n  exclude: true\n"
    return f"---\nhide: [toc]\n{search}---\n\n# {path.rpartition('/')[2]}\n\n`{path}`\n\n"


def _place(path: str | None) -> str | None:
    """The site path of a repository path; None if it has no page."""
    if path is None:
        return None
    return path.removeprefix("docs/") if _is_in_docs(path) else _places.get(path)


def _is_in_docs(path: str) -> bool:
    """Whether a path is inside docs/."""
    return path.startswith("docs/")


def _targets(text: str) -> list[str]:
    """The relative targets of the links in a text."""
    found = (match["target"] for match in _LINK.finditer(text) if match["target"])
    return [target.partition("#")[0] for target in found if not urlsplit(target).scheme and not target.startswith("#")]


def _resolve(source: str, target: str) -> str | None:
    """The repository path of a relative link; None if it points outside the repository."""
    path = posixpath.normpath(posixpath.join(posixpath.dirname(source), target))
    return None if path.startswith(("..", "/")) else path


def _check_external_link(link: str, source: str) -> None:
    """Warn about a malformed external link."""
    parts = urlsplit(link)
    if parts.scheme not in ("https", "mailto") or (parts.scheme == "https" and "." not in parts.netloc):
        log.warning("%s links to %r, which is not an external https:// URL", source, link)
