"""Checks that the paper reproductions page follows from the stored results, and that those cover
the experiment files.
"""

import pathlib
import sys
import tomllib

import pytest

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "bench/papers"))
import experiments
import page


@pytest.mark.parametrize("path", page.PAGES, ids=lambda path: path.name)
def test_the_page_is_up_to_date(path):
    assert path.read_text() == page.render(path), "run scripts/bench papers --report"


@pytest.mark.parametrize(
    "name", [name for name, (arguments, _) in experiments.EXPERIMENTS.items() if arguments]
)
def test_stored_results_have_every_row_and_seed(name):
    definition, results = (
        tomllib.loads((experiments.ROOT / f"experiments/{name}.toml").read_text()),
        page.read(name),
    )
    for part in definition.get("part", [{}]):
        settings = definition | part
        rows = results[settings.get("name", settings["title"])]["rows"]
        assert list(rows) == [row["name"] for row in settings["row"]]
        assert all(
            len(row["seeds"]) >= (1 if name.endswith("screening") else 3) for row in rows.values()
        )


def test_significance_uses_paired_differences():
    baseline = page.Sample([50, 60, 70])
    assert (page.Sample([51, 62, 73]) - baseline).is_positive  # t = 3.46
    assert not (page.Sample([51, 62, 74]) - baseline).is_positive  # t = 2.65
    assert (baseline - page.Sample([51, 62, 73])).is_negative
