"""What a kill costs a run of four processes on this machine, and what it costs to be ready for one.

Three runs take turns: one that would end with its first failure, one that would go on, and one of which a rank is killed."""

import os
import pathlib
import runpy
import signal
import statistics
import tempfile
import time

STORMS = runpy.run_path(str(pathlib.Path(__file__).parents[1] / "scripts/storms"))
NODES, ROUNDS, STEPS, TASK = 4, 16, 1200, "mlp(hidden=256, batch=64, evaluated=100)"
KILLS_AN_HOUR = 100


def play(*flags, victim=None):
    """Seconds of training; and from the kill until the others went on, and until the victim was back."""
    with tempfile.TemporaryDirectory() as place:
        run = STORMS["Run"](place, "gossip-pga", 1, STEPS, TASK)
        job = STORMS["Job"](run, NODES, flags)
        began = time.monotonic()
        time.sleep(0.5)
        pid, killed = {rank: pid for pid, rank in job.ranks().items()}.get(victim), time.monotonic()
        if victim is not None:
            os.kill(pid, signal.SIGKILL)
        while job.trains():
            time.sleep(0.01)
        took = time.monotonic() - began
        if wrong := job.end(60):
            raise SystemExit(wrong)
    return took if victim is None else (took, job.told[pid] - killed, max(job.members.values()) - killed)


def tell(what, numbers):
    print(f"{what}: {statistics.median(numbers):.4g} (median of {len(numbers)}; {min(numbers):.4g} to {max(numbers):.4g})")


def main():
    readiness, pauses, returns, shares = [], [], [], []
    for k in range(ROUNDS):
        quiet = {least: play("--least", least) for least in (("0", "3") if k % 2 else ("3", "0"))}
        took, pause, back = play("--least", "3", "--respawn", "1", victim=k % NODES)
        readiness.append(quiet["3"] / quiet["0"])
        pauses.append(pause)
        returns.append(back)
        shares.append(1 - KILLS_AN_HOUR / 3600 * (took - quiet["3"] + back / NODES))  # a quarter of the samples is missing so long
    tell("time of a run that could go on, beside one that could not", readiness)
    tell("seconds from a kill until the others go on", pauses)
    tell("seconds until the victim is a member again", returns)
    tell(f"share of a quiet run's samples that {KILLS_AN_HOUR} such kills an hour would leave", shares)


main()
