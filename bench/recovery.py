"""Measures the cost of a rank failure, and the overhead of fault tolerance, for four processes on
this machine.

Three runs alternate: without fault tolerance, with fault tolerance, and with one rank killed.
"""

import os
import pathlib
import runpy
import signal
import statistics
import tempfile
import time

CHAOS = runpy.run_path(str(pathlib.Path(__file__).parents[1] / "scripts/chaos-test"))
NODES, ROUNDS, STEPS, TASK = 4, 16, 1200, "mlp(hidden=256, batch=64, eval_samples=100)"
KILLS_PER_HOUR = 100


def train(*flags, victim=None):
    """Returns the training time and, with a victim, the seconds from the kill until the others
    resume and until it rejoins.
    """
    with tempfile.TemporaryDirectory() as directory:
        run = CHAOS["Run"](directory, "gossip-pga", 1, STEPS, TASK)
        job = CHAOS["Job"](run, NODES, flags)
        start = time.monotonic()
        time.sleep(0.5)
        pid, killed = {rank: pid for pid, rank in job.ranks().items()}.get(victim), time.monotonic()
        if victim is not None:
            os.kill(pid, signal.SIGKILL)
        while job.is_training():
            time.sleep(0.01)
        elapsed = time.monotonic() - start
        if error := job.end(60):
            raise SystemExit(error)
    return (
        elapsed
        if victim is None
        else (elapsed, job.failures[pid] - killed, max(job.members.values()) - killed)
    )


def report(label, values):
    print(
        f"{label}: {statistics.median(values):.4g} (median of {len(values)}; {min(values):.4g} to "
        f"{max(values):.4g})"
    )


def main():
    overheads, pauses, rejoin_times, fractions = [], [], [], []
    for k in range(ROUNDS):
        healthy = {
            min_ranks: train("--min-ranks", min_ranks)
            for min_ranks in (("0", "3") if k % 2 else ("3", "0"))
        }
        elapsed, pause, rejoin_s = train("--min-ranks", "3", "--respawn", "1", victim=k % NODES)
        overheads.append(healthy["3"] / healthy["0"])
        pauses.append(pause)
        rejoin_times.append(rejoin_s)
        # The victim's samples are lost until it rejoins.
        fractions.append(1 - KILLS_PER_HOUR / 3600 * (elapsed - healthy["3"] + rejoin_s / NODES))
    report("run time with fault tolerance / without", overheads)
    report("seconds from a kill until the other ranks resume", pauses)
    report("seconds until the killed rank rejoins", rejoin_times)
    report(f"fraction of throughput retained at {KILLS_PER_HOUR} kills per hour", fractions)


main()
