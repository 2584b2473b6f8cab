"""Checks that Getting started shows what its comparison prints."""

import pathlib
import re
import shlex
import subprocess

import job

PAGE = pathlib.Path(__file__).parents[2] / "docs/getting-started.md"


def table_in(text):
    return re.search(r"^method +loss .*\n[- ]+\n(.* [\d.]+\n)+", text, re.MULTILINE)[0]


def test_the_documented_table_matches_the_output(tmp_path):
    text = PAGE.read_text().replace("\\\n", " ")
    arguments = shlex.split(re.search(r"^tacit (compare .*)", text, re.MULTILINE)[1])
    output = subprocess.check_output([job.PROGRAM, *arguments], cwd=tmp_path, text=True)
    assert table_in(text) == table_in(output), f"update {PAGE.name} and run scripts/pictures"
