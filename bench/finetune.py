"""Fine-tunes all of GPT-2 on WikiText-2 with examples/finetune.py.

Four sites run it through `tacit launch` at R = 100. They are compared with DDP, with all and with
half of the steps; one rank with the whole batch computes its gradients.
"""

import argparse
import json
import os
import re
import secrets
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from harness import ROOT, download, link_for, on_hosts, parse_with_cache, print_table, require_data

MODEL = "openai-community/gpt2"
PARAMETERS = 124_439_808
RATIO = 100
SITES = 4
STEPS = 160
TIMED_STEPS = 8
# Without this, the page faults of large temporaries lengthen each step.
MALLOC = {"MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(1 << 32)}


def command_of(config, hosts, index, directory):
    if config["launcher"] == "tacit":
        launcher = [os.environ["TACIT_PROGRAM"], "launch", f"--nnodes={len(hosts)}"]
        launcher += [f"--node-rank={index}", f"--master-addr={hosts[0]}"]
    else:
        launcher = [sys.executable, "-m", "torch.distributed.run", "--master-addr=127.0.0.1"]
    data = Path(os.environ["TACIT_DATA"], "wikitext-2").resolve()
    return [
        *("on-host", str(index + 1), *launcher),
        *(ROOT / "examples/finetune.py", data / "train.txt", data / "valid.txt"),
        f"--model={os.environ['PRETRAINED']}",
        f"--out={directory}/{index}",
        f"--batch-size={SITES // len(hosts)}",
        f"--steps={config['steps']}",
        f"--save-every={config['steps'] + 1}",
    ]


def train(config):
    """Runs the example on each host, inside of scripts/hosts. Returns the first one's results."""
    hosts = os.environ["TACIT_HOSTS"].split()
    os.environ.update(MALLOC, OMP_NUM_THREADS="1", TACIT_SECRET=secrets.token_hex(32))
    os.environ["TACIT_PYTHON"] = sys.executable
    with tempfile.TemporaryDirectory() as directory:
        first, *others = (command_of(config, hosts, k, directory) for k in range(len(hosts)))
        jobs = [subprocess.Popen(first, stdout=subprocess.PIPE, text=True)]
        jobs += [subprocess.Popen(command, stdout=subprocess.DEVNULL) for command in others]
        output = ""
        for line in jobs[0].stdout:
            print(line, end="", file=sys.stderr)
            output += line
        if any(job.wait() for job in jobs):
            sys.exit("The example has failed.")
    times = list(map(float, re.findall(r"^step .* ([\d.]+) s$", output, re.MULTILINE)))
    return {
        "loss": float(re.search(r"validation loss (\S+)", output)[1]),
        "step_s": statistics.median(times),
        "time_s": round(sum(times)),
        "bytes": int(subprocess.check_output(["link", "bytes", "1"]).split()[0]),
    }


def key_of(launcher, hosts, steps):
    return f"gpt2 {launcher} hosts={hosts} steps={steps}"


def measure(cache, launcher, hosts, steps, link=()):
    def run():
        require_data("wikitext-2")
        os.environ["PRETRAINED"] = download(MODEL)
        config = json.dumps({"launcher": launcher, "steps": steps})
        return on_hosts(hosts, link, __file__, "--train", config) | {"link": link}

    return cache.measure(key_of(launcher, hosts, steps), run)


def main():
    parser = argparse.ArgumentParser("scripts/bench finetune", description=__doc__)
    parser.add_argument("--train", type=json.loads, help=argparse.SUPPRESS)
    arguments, cache = parse_with_cache(parser, "finetune")
    if arguments.train:
        return print(json.dumps(train(arguments.train)))

    half = measure(cache, "torchrun", 1, STEPS // 2)["loss"]
    full = measure(cache, "torchrun", 1, STEPS)["loss"]
    # The sites share this machine's cores, so their steps are timed as independent jobs.
    step_s = measure(cache, "torchrun", SITES, TIMED_STEPS)["step_s"]
    sites = measure(cache, "tacit", SITES, STEPS, link_for(RATIO, PARAMETERS, step_s))
    row = [f"{loss:.3f}" for loss in (full, half, sites["loss"])]
    row.append(f"{(half - sites['loss']) / (half - full):.0%}")
    row.append(f"{sites['time_s'] / STEPS / step_s:.2f}")
    row.append(f"{sites['bytes'] / 1e6:,.0f}")
    row.append(cache.source_of(key_of("tacit", SITES, STEPS)))
    header = ["DDP", "DDP, half the steps", "Four sites", "Gap closed", "Relative step time"]
    print_table([*header, "MB sent by the first site", "Commit"], [row])


if __name__ == "__main__":
    main()
