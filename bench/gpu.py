"""Counts what tacit adds to a training step on a GPU, with PyTorch's CUDA build on a stand-in.

It needs no GPU. Each row runs a whole step with and without tacit, and prints the difference on
the first rank of a site. The figures are counts, apart from the CPU time.
"""

import argparse
import contextlib
import functools
import importlib
import os
import sys

from harness import ROOT, parse_with_cache, print_table

STEPS = 16  # the sites compare checksums once in that many rounds
SITES = {
    "GPT-2, 1 GPU": {"model_name": "GPT-2"},
    "GPT-2, DDP on 8": {"model_name": "GPT-2", "ranks": 8},
    "1.1B, DDP on 8": {"model_name": "1.1B", "ranks": 8},
    "7B, FSDP2 on 8": {"model_name": "7B", "ranks": 8, "is_sharded": True},
}


def measure(**options):
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    sys.path.append(str(ROOT / "tests/python"))
    importlib.import_module("job").TIMEOUT_S = 1800  # 16 ranks may share two cores
    with contextlib.redirect_stdout(sys.stderr):
        return {"steps": importlib.import_module("step_costs").added_costs(**options)}


def main():
    parser = argparse.ArgumentParser("scripts/bench gpu", description=__doc__)
    _, cache = parse_with_cache(parser, "gpu")
    jobs = {
        f"{site}, {dtype}": options | {"dtype": dtype}
        for dtype in ("float32", "bfloat16")
        for site, options in SITES.items()
    }
    jobs["GPT-2, 1 GPU, float32, a period of 8"] = {"model_name": "GPT-2", "period": 8}
    rows = []
    for name, options in jobs.items():
        result = cache.measure(name, functools.partial(measure, steps=STEPS, **options))
        single, accumulated = result["steps"]
        held = single["parameters"]
        rows.append(
            [
                name,
                f"{single['memory_bytes'] / held:.0f} ({accumulated['memory_bytes'] / held:.0f})",
                f"{single['launches']:.0f} ({accumulated['launches']:.0f})",
                f"{single['waits']:.1f} ({accumulated['waits']:.1f})",
                f"{(single['nccl_bytes'] + single['gloo_bytes']) / 1e6:,.0f}",
                f"{single['state_bytes'] / held:.1f}",
                f"{single['cpu_ms']:.0f}",
                cache.source_of(name),
            ]
        )
    header = "Site", "Traffic", "Launches", "Waits", "MB within the site", "State", "CPU, ms"
    print_table([*header, "Commit"], rows)


main()
