"""One rank of model_size.py. It steps SGD on a model with the tensors of GPT-2, and sleeps in place of an accelerator."""

import itertools
import json
import multiprocessing
import os
import pathlib
import re
import statistics
import sys
import time
import types

import torch
import torch.distributed as dist

import tacit.torch
from harness import sent_bytes

SHAPES = {124: (768, 12), 350: (1024, 24), 1000: (1536, 33)}  # width and layers, by millions of parameters
WARM_UP_STEPS = 30


def make_model(millions, dtype):
    width, layers = SHAPES[millions]
    block = [(3 * width, width), (width, width), (4 * width, width), (width, 4 * width), (3 * width,), (4 * width,), *[(width,)] * 6]
    torch.manual_seed(0)
    shapes = [(50257, width), (1024, width), *block * layers]
    model = torch.nn.ParameterList(torch.empty(shape, dtype=dtype).uniform_(-0.03, 0.03) for shape in shapes)
    torch.manual_seed(1 + int(os.environ["RANK"]))
    for parameter in model:
        parameter.grad = torch.randn_like(parameter)
    return model


class PeakMemory:
    """Samples this process's anonymous memory from another process. Mapped files are reclaimable and do not count."""

    def __init__(self):
        self._status, self._peak = pathlib.Path(f"/proc/{os.getpid()}/status"), multiprocessing.RawValue("q")
        multiprocessing.Process(target=self._sample, daemon=True).start()

    def current(self):
        return 1024 * sum(map(int, re.findall(r"Rss(?:Anon|Shmem):\s*(\d+)", self._status.read_text())))

    def since_last_call(self):
        peak, self._peak.value = max(self._peak.value, self.current()), 0
        return peak

    def _sample(self):
        while True:
            self._peak.value = max(self._peak.value, self.current())
            time.sleep(0.02)


def timed(function):
    begin = time.perf_counter()
    function()
    return time.perf_counter() - begin


def copy_time(model):
    """Returns the seconds to copy a float32 vector of the model's size."""
    source = torch.ones(sum(parameter.numel() for parameter in model))
    target = source.clone()
    return statistics.median(timed(lambda: target.copy_(source)) for _ in range(7))


def run_steps(optimizer, steps, step_s):
    """Returns the mean time and CPU time of a step."""
    begin, begin_cpu = time.perf_counter(), time.process_time()
    for _ in range(steps):
        time.sleep(step_s)
        optimizer.step()
    return (time.perf_counter() - begin) / steps, (time.process_time() - begin_cpu) / steps


def record_end_steps(session):
    """Returns a list that collects the elapsed time and the thread's CPU time of each call of `end_step`."""
    times, end_step = [], session.end_step

    def timed_end_step():
        begin_cpu = time.thread_time()
        times.append((timed(end_step), time.thread_time() - begin_cpu))

    session.end_step = timed_end_step
    return times


def split_into_rounds(times, copy_s):
    """Groups the elapsed times of the steps by complete round. A round begins with a pass over the model."""
    blocked, cpu = zip(*times)
    starts = [step for step in range(len(times)) if cpu[step] > copy_s]
    return [blocked[first:end] for first, end in itertools.pairwise(starts)]


def make_site(config, model, optimizer, state=None):
    return tacit.torch.Site(model, optimizer, config.method, batch_size=1, backend=config.backend, state=state)


def main(config):
    torch.set_num_threads(1)
    memory = PeakMemory()
    model = make_model(config.millions, getattr(torch, config.dtype))
    dist.init_process_group("gloo")
    optimizer = torch.optim.SGD(model.parameters(), 1e-4)
    dist.barrier()
    copy_s = copy_time(model)
    plain_s, plain_cpu_s = run_steps(optimizer, 12, config.step_s)
    for parameter in model:  # returns all ranks to the same weights
        parameter.data.fill_(0.01)
    memory.since_last_call()
    base, begin = memory.current(), time.perf_counter()

    site = make_site(config, model, optimizer)
    start_s = time.perf_counter() - begin
    run_steps(optimizer, WARM_UP_STEPS if config.method == "auto" else 1, config.step_s)
    times = record_end_steps(site.session)
    sent_before = sent_bytes()
    step_s, cpu_s = run_steps(optimizer, config.steps, config.step_s)
    waited_s, sent = sum(elapsed - cpu for elapsed, cpu in times), sent_bytes() - sent_before
    rounds = split_into_rounds(times, copy_s)
    period = statistics.fmean(map(len, rounds))
    peaks = {"training": memory.since_last_call()}
    if config.checkpoint:
        path = f"{config.directory}/{site.rank}.pt"
        with site.shared_model():
            peaks["evaluation"] = memory.since_last_call()
            torch.save(site.state_dict(), path)
        site.end()
        site.session.close()
        site = make_site(config, model, optimizer, torch.load(path, mmap=True))
        run_steps(optimizer, 8, config.step_s)
        peaks["checkpoint"] = memory.since_last_call()
    site.end()
    peaks["end"] = memory.since_last_call()

    if site.rank == 0:
        parameters = sum(parameter.numel() for parameter in model)
        print(json.dumps({
            "parameters": parameters, "copy_s": copy_s, "start_s": start_s, "plain_step_s": plain_s, "step_s": step_s,
            "period": period, "blocked_s": [sum(times) for times in rounds],
            "round_cpu_s": (cpu_s - plain_cpu_s) * period, "mb_per_round": 1e-6 * sent * period / config.steps,
            "waited_s": waited_s, "transfer_s": 8e-6 * sent / config.mbit,
            "extra_bytes": {phase: peak - base for phase, peak in peaks.items()}}), flush=True)


if __name__ == "__main__":
    main(types.SimpleNamespace(**json.loads(sys.argv[1])))
