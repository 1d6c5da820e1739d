"""The formulae, the pictures, and the pages that show what their commands make."""

import json
import math
import re
import subprocess
import sys
from pathlib import Path

import pytest

from gossip_grpc.core.replica.digests import Strategy
from gossip_grpc.lab.epidemics import plots, theory
from gossip_grpc.lab.epidemics.plots import Panel, Series
from scripts.docs import simulations

ROOT = Path(__file__).parents[3]
PUSH, PULL, PUSH_PULL = Strategy.PUSH, Strategy.PULL, Strategy.PUSH_PULL


# --- formulae ---


@pytest.mark.parametrize(("strategy", "rounds"), [(PUSH, 33.75), (PULL, 23.72), (PUSH_PULL, 16.36)])
def test_rounds_of_a_million_nodes_without_loss(strategy: Strategy, rounds: float) -> None:
    assert theory.expected_rounds(strategy, 10**6) == pytest.approx(rounds, abs=0.01)


def test_rounds_with_loss_are_written_out() -> None:
    n, p = 1000, 0.75
    ln = math.log
    assert theory.rounds_lossy(PUSH, n, 0.25) == pytest.approx(ln(n) / ln(1 + p) + ln(n) / p)
    assert theory.rounds_lossy(PULL, n, 0.25) == pytest.approx(ln(n) / ln(1 + p) + ln(n) / -ln(1 - p))
    assert theory.rounds_lossy(PUSH_PULL, n, 0.25) == pytest.approx(ln(n) / ln(1 + 2 * p) + ln(n) / (p - ln(1 - p)))


def test_of_the_lossless_and_the_lossy_formula_the_greater_one_holds() -> None:
    for strategy in Strategy:
        for loss in (0.001, 0.1, 0.5):
            both = theory.rounds_lossless(strategy, 1000), theory.rounds_lossy(strategy, 1000, loss)
            assert theory.expected_rounds(strategy, 1000, loss) == max(both)
    assert theory.expected_rounds(PUSH_PULL, 1000, 0.001) == theory.rounds_lossless(PUSH_PULL, 1000)


def test_more_partners_and_less_loss_make_fewer_rounds() -> None:
    for strategy in Strategy:
        by_fanout = [theory.expected_rounds(strategy, 1000, 0.1, fanout) for fanout in range(1, 9)]
        assert by_fanout == sorted(by_fanout, reverse=True)
        by_loss = [theory.expected_rounds(strategy, 1000, loss / 10) for loss in range(10)]
        assert by_loss == sorted(by_loss)


@pytest.mark.parametrize(("fanout", "residue"), [(3, 0.0595), (4, 0.0198), (6, 0.0025), (8, 0.00034)])
def test_the_residue_of_infect_and_die_is_that_of_the_literature(fanout: int, residue: float) -> None:
    assert theory.residue_blind(fanout) == pytest.approx(residue, rel=0.02)


@pytest.mark.parametrize("k", range(1, 12))
def test_residues_are_roots_of_their_laws(k: int) -> None:
    s = theory.residue_feedback_coin(k)
    assert 0 < s < 1
    assert s == pytest.approx(math.exp(-(k + 1) * (1 - s)), rel=1e-9)


def test_one_contact_per_node_causes_no_epidemic() -> None:
    assert theory.residue_blind(1) == 1.0


@pytest.mark.parametrize("strategy", Strategy)
def test_the_mean_field_takes_about_as_many_rounds_as_the_formula(strategy: Strategy) -> None:
    for nodes in (2, 10, 1000, 10**6):
        shares = theory.informed_shares(strategy, nodes)
        assert shares[0] == 1 / nodes
        assert shares == sorted(shares)
        assert (1 - shares[-1]) * nodes < 0.5
        assert abs(len(shares) - 1 - theory.expected_rounds(strategy, nodes)) < 3


# --- pictures ---

PANEL = Panel("x", "y", [Series("one", [1, 10, 100], [0.5, 0.25, 0.0], [0.1, 0.1, 0.0], ["a", "b", "c"]),
                         Series("formula", [1, 100], [0.5, 0.1], theory=True),
                         Series("formula", [1, 100], [0.6, 0.2], colour=1, theory=True)],
              x_log=True, y_log=True)  # fmt: skip


@pytest.mark.parametrize("kind", ["svg", "png"])
@pytest.mark.long
def test_the_same_data_makes_the_same_file(tmp_path: Path, kind: str) -> None:
    for name in ("one", "two"):
        plots.draw(tmp_path / f"{name}.{kind}", "title", [PANEL, Panel("x", "y", [], percent=True)])
    one, two = ((tmp_path / f"{name}.{kind}").read_bytes() for name in ("one", "two"))
    assert one == two
    assert one.startswith(b"\x89PNG" if kind == "png" else b"<?xml")


def test_a_plot_lists_each_label_once_and_embeds_its_data_hash(tmp_path: Path) -> None:
    path = tmp_path / "plot.svg"
    plots.draw(path, "the title", [PANEL])
    text = path.read_text()
    for word in ("the title", "one"):
        assert text.count(f">{word}<") == 1
    assert text.count(">formula<") == 1
    assert f"data {plots.digest('the title', [PANEL])}" in text
    assert "dc:date" not in text


def test_the_data_hash_changes_with_the_data_but_not_with_rounding_noise() -> None:
    def name(y: float) -> str:
        return plots.digest("", [Panel("x", "y", [Series("", [1], [y])])])

    assert name(0.5) != name(0.51)
    assert name(0.1 + 0.2) == name(0.3)


def test_a_plot_without_a_positive_value_on_a_logarithmic_axis_is_empty_and_no_failure(tmp_path: Path) -> None:
    plots.draw(tmp_path / "a.svg", "", [Panel("x", "y", [Series("none", [1, 2], [0.0, 0.0])], y_log=True)])
    assert (tmp_path / "a.svg").exists()


# --- the pages ---


TEXT = "".join(page.read_text(encoding="utf-8") for page in simulations.PAGES)
IMAGES = ROOT / "docs" / "images"
SHOWN = set(re.findall(r"images/(\S+\.svg)\)", TEXT))


def test_every_plot_is_shown_and_is_made_by_a_command_on_a_page() -> None:
    commands = {page: " ".join(simulations.commands(page.read_text(encoding="utf-8"))) for page in simulations.PAGES}
    made = {f"{page.stem}/{name}" for page, text in commands.items() for name in re.findall(r"\S+\.svg", text)}
    there = {str(path.relative_to(IMAGES)) for page in simulations.PAGES for path in IMAGES.glob(f"{page.stem}/*")}
    assert made == there == SHOWN
    assert len(made) >= 10


@pytest.mark.parametrize("name", sorted(SHOWN))
def test_a_plot_of_the_page_is_small_and_has_no_date(name: str) -> None:
    path = IMAGES / name
    assert path.stat().st_size < 100_000
    assert "dc:date" not in path.read_text()
    assert simulations.data_of(path)


@pytest.mark.long
@pytest.mark.parametrize("name", ["spread/zones.svg", "rumors/course.svg", "spread/interval.svg"])
def test_documented_plots_and_outputs_match_their_commands(name: str, tmp_path: Path) -> None:
    """Those that take no time; `make theory ARGS=--check` compares all."""
    (block,) = (match for match in simulations.BLOCK.finditer(TEXT) if Path(name).name in match[1])
    printed = simulations.run(block[1], tmp_path)
    assert simulations.data_of(tmp_path / Path(name).name) == simulations.data_of(IMAGES / name)
    assert block[2] in ("", printed)


def test_the_documented_cost_of_a_tenfold_cluster_matches_the_table() -> None:
    rows = {
        cells[0]: cells[2:5]
        for cells in (line.strip("| ").split(" | ") for line in TEXT.splitlines())
        if cells[1:2] == ["0%"]
    }
    small, large = ([float(cell.split()[0]) for cell in rows[nodes]] for nodes in ("1,000", "1,000,000"))
    push, pull, both = (f"{(after - before) / 3:.1f}" for before, after in zip(small, large, strict=True))
    says = f"each tenfold increase adds {push} rounds for push, {pull} for pull and {both} for push-pull."
    assert says in " ".join(TEXT.split())


@pytest.mark.long
def test_the_table_of_the_paper_names_the_command_that_makes_its_first_line(tmp_path: Path) -> None:
    before, _, after = TEXT.partition("<!-- table: paper -->\n\n")
    printed = simulations.run(re.findall(r"`(gossip-grpc simulate [^`]*)`", before)[-1], tmp_path)
    residue = float(printed.split("RESIDUE")[1].split("\n")[1].split()[0])
    assert float(after.splitlines()[2].split(" | ")[2].split()[0]) == pytest.approx(residue, rel=0.005)


def test_outputs_and_tables_of_the_page_are_filled_in() -> None:
    assert "```console\n$ gossip-grpc simulate rumor" in TEXT
    assert "\n...\n" not in TEXT
    assert "-->\n<!-- end" not in TEXT


# --- light for those who do without ---


def test_neither_help_nor_the_formulae_need_numpy() -> None:
    program = """
import sys
sys.modules["numpy"] = sys.modules["matplotlib"] = None
import gossip_grpc.lab.epidemics.theory, gossip_grpc.lab.epidemics.plots
from gossip_grpc.cli.root import root
for words in (["simulate", "--help"], ["simulate", "rumor", "--help"], ["simulate", "spread", "--help"]):
    root(words, standalone_mode=False)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "Examples:" in done.stdout


def test_a_digest_takes_ranges_and_tuples() -> None:
    panel = Panel("x", "y", [Series("", range(2), (0.0, 1.0))])
    assert json.dumps(plots.digest("", [panel]))
