"""Tests that the default tier cannot hide a dependence on root's privileges."""

import os
import pathlib
import re

import pytest

CAP_SETUID = 1 << 7


def capabilities():
    """Return this process's permitted capabilities as a bit mask."""
    return int(re.search(r"CapPrm:\s*(\w+)", pathlib.Path("/proc/self/status").read_text())[1], 16)


@pytest.mark.skipif(os.environ.get("TACIT_TEST_TIER") != "default", reason="not in scripts/test")
def test_the_default_tier_has_no_capabilities():
    assert capabilities() == 0
