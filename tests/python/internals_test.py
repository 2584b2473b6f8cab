"""Tests the list of other projects' private names."""

import ast
import re

import pytest
import torch

from launch import ROOT
from tacit import ConfigError
from tacit.torch import _internals

# Documented, or without a bearing on training.
PUBLIC = {
    "_Pointer",
    "_hooks",
    "_replace",
    "_make",
    "_fields",
    "_exit",
    "_getframe",
    "_current_frames",
    "_C",
}


def test_lists_every_private_name_that_the_package_does_not_define():
    used, defined = set(), set()
    for path in (ROOT / "python/tacit").rglob("*.py"):
        defined |= {path.stem, path.parent.name}
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Attribute):
                is_own = isinstance(node.value, ast.Name) and node.value.id == "self"
                (defined if is_own else used).add(node.attr)
            elif isinstance(node, ast.FunctionDef | ast.ClassDef):
                defined.add(node.name)
            elif isinstance(node, ast.ImportFrom) and not node.level:
                used |= {*node.module.split("."), *(alias.name for alias in node.names)}
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                used |= set(re.findall(r"^_[a-z_]+[a-z]$", node.value))
    listed = set(re.findall(r"\w+", f"{_internals.REQUIRED} {_internals.OPTIONAL}"))
    private = {name for name in used if re.fullmatch(r"_[A-Za-z]\w*", name)}
    assert private - defined - listed - PUBLIC == set()


def test_a_release_without_one_is_an_error(monkeypatch):
    _internals.check.__wrapped__("torch")
    monkeypatch.delattr(torch._C._distributed_c10d, "_create_work_from_future")
    with pytest.raises(ConfigError, match=r"_create_work_from_future, which torch 2\.\d+"):
        _internals.check.__wrapped__("torch")
