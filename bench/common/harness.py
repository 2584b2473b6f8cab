"""Virtual hosts, inputs and cached results for the Python benchmarks. scripts/bench puts this
directory on the module path.
"""

import ctypes
import json
import os
import secrets
import subprocess
import sys
from pathlib import Path

from runs import Cache

ROOT = Path(__file__).resolve().parents[2]


def parse_with_cache(parser, name):
    """Adds the options of a result cache, and returns the parsed arguments and the cache."""
    parser.add_argument("--report", action="store_true", help="only print the saved results")
    parser.add_argument(
        "--rerun",
        metavar="PATTERN",
        help="repeat the runs whose key matches this regular expression",
    )
    parser.add_argument(
        "--results",
        type=Path,
        default=ROOT / f"bench/results/{name}.jsonl",
        metavar="FILE",
        help="cache file",
    )
    arguments = parser.parse_args()
    cache = Cache(arguments.results, is_read_only=arguments.report)
    if arguments.rerun:
        cache.expire(arguments.rerun)
    return arguments, cache


def require_data(*names):
    """Exits unless TACIT_DATA contains these data sets."""
    directory = os.environ.get("TACIT_DATA")
    if not directory or not all(Path(directory, name).exists() for name in names):
        sys.exit(f"Set TACIT_DATA to the directory that contains {', '.join(names)}.")


def print_table(header, rows):
    """Prints a Markdown table. Only its first column is aligned to the left."""
    rows = [header, ["---", *(len(header) - 1) * ["--:"]], *rows]
    print(*(f"| {' | '.join(map(str, row))} |" for row in rows), sep="\n", end="\n\n", flush=True)


def download(model):
    """Returns the directory of a pretrained model.

    Call it outside of the hosts, which cannot reach the Hub.
    """
    from huggingface_hub import snapshot_download

    return snapshot_download(model, allow_patterns=["*.json", "*.txt", "model.safetensors"])


def output_of(*command, **variables):
    """Returns the JSON that a command prints. Exits if the command fails."""
    done = subprocess.run(
        list(map(str, command)), stdout=subprocess.PIPE, env=os.environ | variables
    )
    if done.returncode != 0:
        sys.exit(
            f"A run failed with status {done.returncode}. The results of finished runs are saved."
        )
    return json.loads(done.stdout)


def slow_link(bit_per_s, rtt_ms=0):
    """Returns the options of scripts/hosts for a link with bursts of at most two packets."""
    return [f"--rate={bit_per_s:.0f}bit", f"--burst={2 * 1514}", f"--rtt-ms={rtt_ms}"]


def link_for(ratio, parameters, step_s):
    """Returns the link on which a float32 all-reduce among four hosts takes `ratio` steps."""
    return slow_link(1.5 * 32 * parameters / (ratio * step_s))


def on_hosts(count, link, *arguments, python=sys.executable):
    """Runs Python inside of scripts/hosts, and returns the JSON that it prints."""
    return output_of(ROOT / "scripts/hosts", "-n", count, *link, "--", python, "-B", *arguments)


def launch(count, link, *arguments):
    """Runs `tacit launch` on each of `count` hosts, and returns the JSON that the script prints."""
    return output_of(
        *(ROOT / "scripts/hosts", "-n", count, *link, "--"),
        *(ROOT / "bench/common/launch-on-hosts", *arguments),
        OMP_NUM_THREADS="1",
        PYTHONDONTWRITEBYTECODE="1",
        TACIT_PYTHON=sys.executable,
        TACIT_SECRET=secrets.token_hex(32),
    )


def sent_bytes():
    """Returns the bytes that this host's network interface has sent."""
    return int(Path("/proc/self/net/dev").read_text().partition("eth0:")[2].split()[8])


def enter_host(index):
    """Moves this process to a host.

    Forking the ranks, instead of using on-host, imports and loads everything only once.
    """
    pid = os.environ["TACIT_HOST_PIDS"].split()[index]
    for namespace in ("net", "uts"):
        with open(f"/proc/{pid}/ns/{namespace}") as file:
            if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0) != 0:
                raise OSError(ctypes.get_errno(), f"cannot enter {file.name}")
