"""The programs that the manual shows are the files that other tests run."""

from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("page", "program"),
    [
        ("go.md", "go/examples/peers/main.go"),
        ("typescript.md", "examples/clients/typescript/src/shop.ts"),
        ("clients.md", "examples/clients/rust/examples/minimal.rs"),
        ("unit-tests.md", "tests/stock_clients/projects/go/shop_test.go.txt"),
        ("unit-tests.md", "tests/stock_clients/projects/vitest/visits.test.ts"),
        ("unit-tests.md", "tests/stock_clients/projects/junit/src/test/java/ShopTest.java"),
    ],
)
def test_the_page_shows_the_whole_program(page, program):
    assert f"\n{(ROOT / program).read_text()}```" in (ROOT / "docs" / page).read_text()
