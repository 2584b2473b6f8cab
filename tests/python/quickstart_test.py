"""Checks that the documentation shows what the quickstart's comparison prints."""

import pathlib
import re
import shlex
import subprocess

import job

ROOT = pathlib.Path(__file__).parents[2]


def arguments_in(name):
    text = (ROOT / name).read_text().replace("\\\n", " ")
    return shlex.split(re.search(r"one-worker parallel .*", text)[0])


def table_in(text):
    return re.search(r"^method +loss .*\n[- ]+\n(.* [\d.]+\n)+", text, re.MULTILINE)[0]


def test_documented_tables_match_the_output(tmp_path):
    arguments = arguments_in("scripts/quickstart")
    assert arguments_in("docs/getting-started.md") == arguments
    output = subprocess.check_output([job.PROGRAM, "compare", *arguments], cwd=tmp_path, text=True)
    for page in ("README.md", "docs/getting-started.md"):
        assert table_in((ROOT / page).read_text()) == table_in(output), (
            f"update {page} and run scripts/pictures"
        )
