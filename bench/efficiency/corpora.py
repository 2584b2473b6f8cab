"""Tokenizes four corpora of equal length: a novel, plays, Wikipedia and Python code."""

import os
from importlib import metadata
from pathlib import Path

VOCABULARY, TRAIN_TOKENS, TEST_TOKENS = 512, 512_000, 16_000  # the last two per corpus
DIRECTORY = Path(__file__).resolve().parents[2] / "build/efficiency/corpora"


def prepare():
    """Writes two data sets.

    A worker reads a contiguous section, which has all corpora in `mixed`, and one in `separate`.
    """
    if (DIRECTORY / "separate/test.npy").exists():
        return
    import numpy
    from tokenizers import ByteLevelBPETokenizer

    texts = [
        Path(os.environ["TACIT_DATA"], name).read_text()
        for name in ("warandpeace/input.txt", "tinyshakespeare/input.txt", "wikitext-2/train.txt")
    ]
    # tests/requirements.txt pins this package.
    texts.append(
        "".join(
            file.read_text() for file in sorted(metadata.files("pytest")) if file.suffix == ".py"
        )
    )
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(
        [text[:1_000_000] for text in texts], VOCABULARY, show_progress=False
    )
    tokens = numpy.array(
        [tokenizer.encode(text[:2_000_000]).ids[: TRAIN_TOKENS + TEST_TOKENS] for text in texts],
        numpy.int32,
    )
    train, test = numpy.split(tokens, [TRAIN_TOKENS], 1)
    passages = train.reshape(-1, 1000)
    for name, ordered in (
        ("mixed", numpy.random.RandomState(0).permutation(passages)),
        ("separate", train),
    ):
        (DIRECTORY / name).mkdir(parents=True, exist_ok=True)
        numpy.save(DIRECTORY / name / "train.npy", ordered.ravel())
        numpy.save(DIRECTORY / name / "test.npy", test.ravel())
