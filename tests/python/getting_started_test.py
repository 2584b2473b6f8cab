"""Checks that the introductory pages show what their first simulation prints."""

import pathlib
import re
import shlex
import subprocess

import pytest

import job

DOCS = pathlib.Path(__file__).parents[2] / "docs"


def table_in(text):
    return re.search(r"^method +\S.*\n[- ]+\n(.*\d.*\n)+", text, re.MULTILINE)[0]


@pytest.mark.parametrize(
    "page", ["getting-started.md", "guides/experiments.md", "guides/choosing-a-method.md"]
)
def test_the_documented_table_matches_the_output(page, tmp_path):
    text = (DOCS / page).read_text().replace("\\\n", " ")
    arguments = shlex.split(re.search(r"^tacit ((compare|plan) .*)", text, re.MULTILINE)[1])
    output = subprocess.check_output([job.PROGRAM, *arguments], cwd=tmp_path, text=True)
    assert table_in(text) == table_in(output), f"update {page} and run scripts/pictures"
