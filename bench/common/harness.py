"""Virtual hosts, inputs and cached results for the Python benchmarks. scripts/bench puts this
directory on the module path.
"""

import ctypes
import json
import os
import subprocess
import sys
from pathlib import Path

from runs import Cache

ROOT = Path(__file__).resolve().parents[2]


def parse_with_cache(parser, name):
    """Adds the options of a result cache, and returns the parsed arguments and the cache."""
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
    return arguments, Cache(arguments.results)


def download(model):
    """Returns the directory of a pretrained model.

    Call it outside of the hosts, which cannot reach the Hub.
    """
    from huggingface_hub import snapshot_download

    return snapshot_download(model, allow_patterns=["*.json", "*.txt", "model.safetensors"])


def output_of(*command):
    """Returns the JSON that a command prints. Exits if the command fails."""
    done = subprocess.run(list(map(str, command)), stdout=subprocess.PIPE)
    if done.returncode != 0:
        sys.exit(
            f"A run failed with status {done.returncode}. The results of finished runs are saved."
        )
    return json.loads(done.stdout)


def slow_link(bit_per_s, rtt_ms=0):
    """Returns the options of scripts/hosts for a link with bursts of at most two packets."""
    return [f"--rate={bit_per_s:.0f}bit", f"--burst={2 * 1514}", f"--rtt-ms={rtt_ms}"]


def on_hosts(count, link, *arguments):
    """Runs Python inside of scripts/hosts, and returns the JSON that it prints."""
    return output_of(
        ROOT / "scripts/hosts", "-n", count, *link, "--", sys.executable, "-B", *arguments
    )


def launcher_for(hosts):
    """Returns the command prefix that starts one rank on each of the virtual hosts."""
    variables = [f"{name}={os.environ[name]}" for name in ("TACIT_LIBRARY", "PYTHONPATH")]
    return [
        os.environ["TACIT_PROGRAM"],
        "launch",
        "-H",
        ",".join(hosts),
        "--no-prefix",
        "--",
        "env",
        *variables,
        "GLOO_SOCKET_IFNAME=eth0",
        "OMP_NUM_THREADS=1",
    ]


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
