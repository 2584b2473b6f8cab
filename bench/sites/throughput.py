"""Compares the rate at which two sites average a large model with iperf3's, inside scripts/hosts.

Prints the result as JSON.
"""

import json
import multiprocessing
import os
import secrets
import subprocess
import time

import torch

import tacit.torch
from harness import enter_host

HOSTS, WIDTH, ROUNDS, IPERF_S = os.environ["TACIT_HOSTS"].split(), 5000, 4, 20


def iperf_mbit_per_s():
    """Returns the mean of both directions, which send at the same time."""
    with subprocess.Popen(
        ["on-host", "1", "iperf3", "--server", "--one-off"], stdout=subprocess.DEVNULL
    ):
        time.sleep(1)
        output = subprocess.check_output(
            [
                "on-host",
                "2",
                "iperf3",
                "--client",
                HOSTS[0],
                "--bidir",
                "--json",
                "--omit=3",
                f"--time={IPERF_S}",
            ]
        )
    totals = json.loads(output)["end"]
    return (
        totals["sum_received"]["bits_per_second"]
        + totals["sum_received_bidir_reverse"]["bits_per_second"]
    ) / 2e6


def average(index, rate):
    """Each round sends the model's size in each direction.

    The time includes all copies between rounds.
    """
    enter_host(index)
    model = torch.nn.Linear(WIDTH, WIDTH, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with tacit.torch.Site(
        model,
        optimizer,
        tacit.LocalSGD(period=1),
        batch_size=1,
        batch="grow",
        join=HOSTS[0] if index else "",
        min_sites=2,
    ):
        optimizer.step()  # opens the connections
        begin_s = time.monotonic()
        for _ in range(ROUNDS):
            optimizer.step()
        rate.value = ROUNDS * 32 * WIDTH**2 / (time.monotonic() - begin_s) / 1e6


def main():
    torch.set_num_threads(1)
    os.environ["TACIT_SECRET"] = secrets.token_hex(32)
    reference, rate = iperf_mbit_per_s(), multiprocessing.RawValue("d")
    torch.multiprocessing.start_processes(average, (rate,), nprocs=2, start_method="fork")
    print(json.dumps({"iperf3": round(reference, 1), "tacit": round(rate.value, 1)}))


main()
