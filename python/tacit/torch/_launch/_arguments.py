"""Compares the arguments with which the machines run the script."""

import difflib
import shlex
from collections.abc import Iterator, Sequence

from ..._errors import warn
from .._job._collectives import Collectives


def compare_arguments(collectives: Collectives, own: Sequence[str]) -> dict[int, str]:
    """Return how each rank's arguments differ from rank 0's, if they do. Collective.

    A difference is only a warning, because paths may differ.
    """
    network = collectives.network
    by_rank = collectives.gather("the script's arguments", own)
    differences = {
        rank: f"{network.name(rank)} has passed other arguments to the script than "
        f"{network.name(0)}: {'; '.join(_edits(by_rank[0], arguments))}"
        for rank, arguments in enumerate(by_rank)
        if arguments != by_rank[0]
    }
    for leader, *_ in network.machines:
        if leader in differences and network.rank in (0, leader):
            warn(differences[leader])
    return differences


def _edits(first: Sequence[str], other: Sequence[str]) -> Iterator[str]:
    for tag, *bounds in difflib.SequenceMatcher(None, first, other).get_opcodes():
        context = 1 if tag == "replace" else 0  # the previous word may be the name of an option
        removed, added = (
            shlex.join(words[max(0, start - context) : end])
            for words, (start, end) in ((first, bounds[:2]), (other, bounds[2:]))
        )
        if tag == "replace":
            yield f"`{added}` instead of `{removed}`"
        elif tag == "insert":
            yield f"it adds `{added}`"
        elif tag == "delete":
            yield f"it lacks `{removed}`"
