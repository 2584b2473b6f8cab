"""Runs examples/sites/with_trainer.py under torchrun on each virtual host, inside scripts/hosts.

Prints the result as JSON.

Hosts 2 and 3 accept no connections, and reach each other through host 1. In a disturbed run, host 3
is killed and restarted, and host 4 joins late.
"""

import itertools
import json
import os
import pathlib
import re
import secrets
import signal
import statistics
import subprocess
import sys
import tempfile
import time

from safetensors.numpy import load_file

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests/hosts"))

import firewalls  # noqa: E402

BATCH = 2
STEPS = 267  # 1,600 sequences on three sites
POLL_S = 5
STAYING, CHANGING = {"host1", "host2"}, {"host3", "host4"}


def start(host, directory):
    data = pathlib.Path(os.environ["TACIT_DATA"], "wikitext-2").resolve()
    command = [
        sys.executable,
        "-B",
        "-m",
        "torch.distributed.run",
        "--standalone",
        ROOT / "examples/sites/with_trainer.py",
        data / "train.txt",
        data / "valid.txt",
        "--model",
        os.environ["PRETRAINED"],
        f"--out={directory}/host{host}/out",
        f"--sequences={STEPS * BATCH}",
        f"--batch-size={BATCH}",
        "--micro-batches=1",
        "--min-sites=2",
    ]
    join = "host1" if host > 1 else ""
    with open(f"{directory}/log{host}", "a") as log:
        return subprocess.Popen(
            ["on-host", str(host), *command],
            stdout=log,
            stderr=log,
            # Two sequences for four sites.
            env=os.environ | {"TACIT_JOIN": join, "TACIT_BATCH": "grow"},
        )


def kill(process):
    """Kills torchrun and its worker, which has its own process group."""
    workers = pathlib.Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    for pid in (process.pid, *map(int, workers)):
        os.kill(pid, signal.SIGKILL)
    process.wait()


def reports():
    """Returns the reports of the sites that have not finished, by name."""
    done = subprocess.run(
        ["on-host", "1", os.environ["TACIT_PROGRAM"], "status", "--json"],
        capture_output=True,
        text=True,
    )
    members = [
        site for site in json.loads(done.stdout or "{}").get("sites", []) if site["is_member"]
    ]
    return {
        site["name"]: {"model_step": 0} | site["report"]
        for site in members
        if site.get("report", {}).get("samples_per_s") and site["report"]["state"] != "finished"
    }


def supervise(sites, directory, disturbed):
    """Waits for the sites. Returns each poll's seconds since the previous one, and its reports."""
    polls, events, polled_s = [], [(0.2, 3), (0.35, 4)] if disturbed else [], time.monotonic()
    while any(process.poll() is None for process in sites.values()):
        if any(process.poll() for process in sites.values()):
            sys.exit(
                "".join(path.read_text()[-3000:] for path in pathlib.Path(directory).glob("log*"))
            )
        time.sleep(POLL_S)
        current = reports()
        polls.append((time.monotonic() - polled_s, current))
        polled_s = time.monotonic()
        if events and any(
            report["model_step"] > events[0][0] * STEPS for report in current.values()
        ):
            _, host = events.pop(0)
            if host in sites:
                kill(sites[host])
                time.sleep(15)
            sites[host] = start(host, directory)
    return polls


def capacity(polls, names):
    """Returns the samples that these sites could have processed while they were members."""
    return sum(
        seconds * current[name]["samples_per_s"]
        for seconds, current in polls
        for name in current.keys() & names
    )


def committed(polls, names):
    """Returns the samples of these sites that have reached the model by their last polls."""
    total = 0
    for name in names:
        history = [current[name] for _, current in polls if name in current]
        for report, following in itertools.pairwise([*history, {"samples": 0}]):
            if following["samples"] < report["samples"]:  # the last report of a process
                total += report["samples"] - BATCH * (report["step"] - report["model_step"])
    return total


def total_sequences(polls):
    """Returns the samples in the final model, which includes the steps after the last poll."""
    last = next(current for _, current in reversed(polls) if current)
    rest = sum(STEPS - report["model_step"] for report in last.values())
    return committed(polls, STAYING | CHANGING) + BATCH * rest


def staying_goodput(polls):
    first, *_, last = (k for k, (_, current) in enumerate(polls) if current.keys() >= STAYING)
    polls = polls[first : last + 1]
    # A site that drops out keeps its capacity.
    latest = itertools.accumulate(polls, lambda old, new: (new[0], old[1] | new[1]))
    return committed(polls, STAYING) / capacity(latest, STAYING)


def main():
    config = json.loads(sys.argv[1])
    os.environ.update(
        TACIT_SECRET=secrets.token_hex(32), OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo"
    )
    # Page faults would slow each step.
    os.environ.update(MALLOC_MMAP_THRESHOLD_=str(2**30), MALLOC_TRIM_THRESHOLD_=str(2**31))
    with tempfile.TemporaryDirectory() as directory:
        for host in (2, 3):
            firewalls.refuse_inbound(host)
        ping = subprocess.Popen(
            ["on-host", "2", "ping", "-i", "2", "host1"], stdout=subprocess.PIPE, text=True
        )
        sites = {host: start(host, directory) for host in (1, 2, 3)}
        polls = supervise(sites, directory, config["disturbed"])
        step_times = [
            BATCH / report["samples_per_s"] for _, current in polls for report in current.values()
        ]
        ping.send_signal(signal.SIGINT)
        round_trips = [float(ms) for ms in re.findall(r"time=([\d.]+)", ping.communicate()[0])]
        logs = [pathlib.Path(directory, f"log{host}").read_text() for host in sites]
        print(*re.findall(r"tacit: .*", "".join(logs)), sep="\n", file=sys.stderr)
        files = [
            pathlib.Path(directory, f"host{host}/out/adapter_model.safetensors") for host in sites
        ]
        sequences = total_sequences(polls)
        loss = re.search(r"validation loss (\S+)", logs[0])[1]
        model_bits = 8 * sum(tensor.nbytes for tensor in load_file(files[0]).values())
        all_reduce_s = 2 * (len(sites) - 1) / len(sites) * model_bits / config["bit_per_s"]
        print(
            json.dumps(
                {
                    "sites": len(sites),
                    "distinct_adapters": len({file.read_bytes() for file in files}),
                    "sequences": sequences,
                    "loss": float(loss),
                    "ratio": round(all_reduce_s / statistics.median(step_times), 1),
                    "goodput": round(sequences / capacity(polls, STAYING | CHANGING), 3),
                    "staying_goodput": round(staying_goodput(polls), 3),
                    "round_trip_ms": statistics.median(round_trips),
                    "joins": logs[0].count("has joined"),
                }
            )
        )


main()
