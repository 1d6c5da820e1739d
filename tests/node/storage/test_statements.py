"""The package's SQL suits every supported Python."""

import re

from tests.support.releases import ROOT


def test_no_statement_has_a_numbered_placeholder():
    """Python 3.12.0 to 3.12.3 take `?1` for a named placeholder, and warn when it gets a sequence."""
    sources = {path: path.read_text() for path in (ROOT / "gossip_grpc").rglob("*.py")}
    assert [path for path, text in sources.items() if "execute" in text and re.search(r"[ (]\?\d", text)] == []
