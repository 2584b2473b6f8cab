"""Time-to-loss benchmark on slow links: PyTorch's built-in methods, torchft, and tacit recipes.

    scripts/bench time-to-loss [text | muon | images | adapters] [--nodes 4] [--methods REGEX]

All methods train the same model on the same batches, each with its best learning rate from one grid. The steps needed to
come within 2% of parallel SGD's final loss are counted on unlimited links. Step times are measured on four hosts with
100 Mbit/s and 1 Gbit/s links; `tacit simulate` predicts them for other networks and node counts. The lower bound is parallel
SGD on an infinitely fast network. Results are cached in build/time-to-loss, so an interrupted benchmark resumes. Delete that
directory after changing tacit.
"""

import argparse
import json
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile

HERE = pathlib.Path(__file__).parent
OUTPUT_DIR = HERE.parents[1] / "build/time-to-loss"
EVAL_EVERY, ROUNDS, TIMED_STEPS = 50, 2, 128
LOSS_TOLERANCE = 1.02  # loss tolerance: the curves end flat, so noise would dominate an exact target
GBIT = {"100mbit": 0.1, "1gbit": 1, "10gbit": 10}
MEASURED = ("100mbit", "1gbit")
BUCKETS = (0.1, 0.25, 25)

# Steps of parallel SGD, and the learning rate grid shared by all methods.
WORKLOADS = {
    "text": {"model": "text", "inner": "adamw", "steps": 2000, "lrs": (0.004, 0.008, 0.016)},
    "muon": {"model": "text", "inner": "muon", "steps": 2000, "lrs": (0.004, 0.008, 0.016)},
    "images": {"model": "images", "inner": "sgd", "steps": 2000, "lrs": (0.01, 0.02, 0.04)},
    "adapters": {"model": "adapters", "inner": "adamw", "steps": 400, "lrs": (0.002, 0.004, 0.008)},
}


def delayed_recipe(period, delay):
    return f'schedule = "every({period})"\ndelay = {delay}\nglobal_codec = "bf16"'


# The library, the variant for time_to_loss_rank.py, and a recipe with the same traffic for the simulator.
METHODS = {
    "DDP": ("PyTorch", "ddp", 'gradients = "dense(bucket={bucket})"'),
    "DDP, fp16 hook": ("PyTorch", "fp16", 'gradients = "bf16(bucket={bucket})"'),
    "DDP, PowerSGD hook, rank 4": ("PyTorch", "powersgd 4", 'gradients = "powersgd(rank=4)"'),
    **{f"PostLocalSGDOptimizer, period {period}": ("PyTorch", f"post-local {period}", f'schedule = "every({period})"')
       for period in (4, 8, 16)},
    "torchft, DiLoCo, period 64, delay 3": ("torchft", "64 3", 'schedule = "every(64)"\ndelay = 3'),
    "tacit, bf16 gradients, overlapped": ("tacit", 'gradients = "bf16(bucket=0.1)"', 'gradients = "bf16(bucket=0.1)"'),
    **{f"tacit, local SGD, period {period}, delay {delay}": ("tacit", *2 * [delayed_recipe(period, delay)])
       for period, delay in ((2, 2), (4, 1), (8, 1), (8, 5))},
}


class ResultCache:
    """Results by configuration, stored in an append-only JSON Lines file."""

    def __init__(self, file):
        self.file = file
        lines = file.read_text().splitlines() if file.exists() else []
        self.results = {json.dumps(config): result for config, result in map(json.loads, lines)}

    def get(self, config, compute):
        key = json.dumps(config)
        if key not in self.results:
            self.results[key] = compute(config)
            with self.file.open("a") as file:
                print(json.dumps([config, self.results[key]]), file=file)
        return self.results[key]


def run(config):
    """Runs one rank per host and returns rank 0's result."""
    hosts = os.environ["TACIT_HOSTS"].split()[:config["nodes"]]
    for k in range(len(hosts)):
        subprocess.run(["link", str(k + 1), "rate", config["link"]], check=True)
    variables = {"WORLD_SIZE": len(hosts), "MASTER_ADDR": hosts[0], "MASTER_PORT": 29555, "GLOO_SOCKET_IFNAME": "eth0",
                 "OMP_NUM_THREADS": 1}
    command = [*(f"{name}={value}" for name, value in variables.items()), sys.executable, "-B", HERE / "time_to_loss_rank.py", json.dumps(config)]
    with tempfile.TemporaryFile("w+") as errors:
        ranks = [subprocess.Popen(["on-host", host, "env", f"RANK={k}", f"HOST={host}", *command], text=True,
                                  stdout=subprocess.PIPE, stderr=errors) for k, host in enumerate(hosts)]
        output = [rank.communicate()[0] for rank in ranks]
        if any(rank.returncode for rank in ranks):
            errors.seek(0)
            sys.exit(f"{config} failed:\n{errors.read()[-3000:]}")
    return json.loads(output[0].splitlines()[-1])


def smoothed(losses):
    return [statistics.fmean(losses[k:k + 3]) for k in range(len(losses) - 2)]


def steps_to(loss, losses):
    """Returns the step at which `loss` is reached, interpolated between evaluations, or None."""
    curve = smoothed(losses)
    for k, now in enumerate(curve):
        if now <= loss:
            return EVAL_EVERY * (k + 2 + ((curve[k - 1] - loss) / (curve[k - 1] - now) if k else 1))
    return None


class Benchmark:
    def __init__(self, name, nodes, cache):
        self.plan, self.nodes, self.cache = WORKLOADS[name], nodes, cache
        self.steps = self.plan["steps"] // (2 if nodes > 4 else 1)  # the global batch is larger

    def train(self, library, variant, **overrides):
        config = {"model": self.plan["model"], "inner": self.plan["inner"], "nodes": self.nodes, "link": "none", "library": library,
                 "variant": variant, "lr": self.plan["lrs"][1], "bucket": 25, "eval_every": 0, "until": 0, **overrides}
        return self.cache.get(config, run)

    def count_steps(self):
        """Returns the target loss and each method's fewest steps to reach it, with the learning rate."""
        curves = {lr: self.train(*METHODS["DDP"][:2], lr=lr, steps=self.steps, eval_every=EVAL_EVERY)["losses"] for lr in self.plan["lrs"]}
        loss = LOSS_TOLERANCE * min(smoothed(losses)[-1] for losses in curves.values())
        reached = ((steps_to(loss, losses), lr) for lr, losses in curves.items())
        ddp = min(entry for entry in reached if entry[0])
        return loss, {variant: ddp if variant == "DDP" else self.search_lr(*spec[:2], loss) for variant, spec in METHODS.items()}

    def search_lr(self, library, variant, loss, link="none"):
        """Searches the learning rate grid from its middle, stopping runs that fall behind the best so far."""
        best, chosen = None, None
        low, middle, high = self.plan["lrs"]
        for lr in (middle, high, low):
            if lr == low and chosen == high:
                break
            max_steps = EVAL_EVERY * -(-(best or 1.5 * self.steps) // EVAL_EVERY)
            steps = steps_to(loss, self.train(library, variant, lr=lr, steps=int(max_steps), eval_every=EVAL_EVERY, until=loss, link=link)["losses"])
            if steps and (not best or steps < best):
                best, chosen = steps, lr
        return best, chosen

    def step_time(self, library, variant, link, k, bucket=BUCKETS[-1]):
        """Returns seconds per step after 16 warmup steps."""
        ends = self.train(library, variant, steps=TIMED_STEPS + 16, link=link, bucket=bucket, round=k, nodes=min(self.nodes, 4))["ends"]
        return (ends[-1] - ends[15]) / TIMED_STEPS

    def measure(self):
        """Returns the mean step time without communication, and per method and link with the best bucket size."""
        compute_s, result = [], {}
        for k in range(ROUNDS):
            for link in MEASURED:
                compute_s.append(self.step_time("", "", link, k))
                for variant, (library, spec, recipe) in METHODS.items():
                    if k == 0:
                        sizes = BUCKETS if "{bucket}" in recipe else BUCKETS[-1:]
                        best = min(sizes, key=lambda size: self.step_time(library, spec, link, 0, size))
                        result[variant, link] = best, []
                    bucket, times = result[variant, link]
                    times.append(self.step_time(library, spec, link, k, bucket))
        return statistics.fmean(compute_s), {key: (bucket, statistics.fmean(times)) for key, (bucket, times) in result.items()}

    def predict(self, recipe, compute_s, gbit):
        """Returns the simulated seconds per step, given the compute time and link rate."""
        parameters = self.train("", "", steps=TIMED_STEPS + 16, link=MEASURED[0], round=0, nodes=min(self.nodes, 4))["parameters"]
        with tempfile.NamedTemporaryFile("w", suffix=".toml") as file:
            file.write(recipe)
            file.flush()
            output = subprocess.run([os.environ["TACIT_PROGRAM"], "simulate", file.name, "--parameters", str(parameters), "--gbit",
                                   str(gbit), "--step-ms", str(1e3 * compute_s), "-n", str(self.nodes), "--json"], check=True,
                                  stdout=subprocess.PIPE)
        (method,) = json.loads(output.stdout)["methods"]
        return method["time_s"] / method["steps"]

    def auto(self, loss, link, compute_s):
        """Returns the steps, learning rate and time of `auto`, which adapts to the network and so must run on the real link."""
        steps, lr = self.search_lr("tacit", "auto", loss, link)
        if not steps:
            return None, None, None
        ends = self.train("tacit", "auto", lr=lr, steps=int(steps), link=link)["ends"]  # rerun without evaluation
        return steps, lr, ends[-1] * compute_s / self.step_time("", "", link, "auto reference")


def format_link(link):
    return link.replace("mbit", " Mbit/s").replace("gbit", " Gbit/s")


def table(headers, rows):
    print("", f"| {' | '.join(headers)} |", f"| --- |{' --: |' * (len(headers) - 1)}", sep="\n")
    for row in rows:
        print(f"| {' | '.join(row)} |", flush=True)


def bars(title, seconds, bound):
    """Returns an SVG bar chart of the times, with the lower bound marked."""
    width, left, row_height = 420, 310, 24
    scale = width / max(seconds.values())
    lines = [f'<text x="{left}" y="22" font-size="15">{title}</text>']
    for k, (variant, time) in enumerate(sorted(seconds.items(), key=lambda entry: entry[1])):
        y = 38 + row_height * k
        color = "#d55e00" if variant.startswith("tacit") else "#8a8a8a"
        lines += [f'<text x="{left - 8}" y="{y + 14}" text-anchor="end">{variant}</text>',
                  f'<rect x="{left}" y="{y}" width="{scale * time:.1f}" height="{row_height - 6}" fill="{color}"/>',
                  f'<text x="{left + scale * time + 6:.1f}" y="{y + 14}">{time:.0f} s</text>']
    bottom, at = 38 + row_height * len(seconds), left + scale * bound
    lines += [f'<path d="M{at:.1f} 32V{bottom}" stroke="#0072b2" stroke-width="2" stroke-dasharray="5 3"/>',
              f'<text x="{at:.1f}" y="{bottom + 16}" fill="#0072b2" text-anchor="middle">infinitely fast network: {bound:.0f} s</text>']
    size = f'width="{left + width + 60}" height="{bottom + 28}"'
    return (f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {left + width + 60} {bottom + 28}" font-family="sans-serif" '
            f'font-size="13" fill="#222">\n<rect width="100%" height="100%" fill="#fff"/>\n' + "\n".join(lines) + "\n</svg>\n")


def report(name, benchmark):
    loss, convergence = benchmark.count_steps()
    compute_s, measured = benchmark.measure() if benchmark.nodes <= 4 else (benchmark.step_time("", "", MEASURED[0], 0), {})
    ddp_steps, lr = convergence["DDP"]
    bound = ddp_steps * compute_s
    print(f"\n{name}, {benchmark.nodes} nodes, to a loss of {loss:.3f}; a step without communication takes {1e3 * compute_s:.1f} ms")

    simulated, seconds = {}, {}
    for variant, (_, _, recipe) in METHODS.items():
        for link, gbit in GBIT.items():
            bucket, time = measured.get((variant, link), (None, None))
            simulated[variant, link] = min(benchmark.predict(recipe.replace("{bucket}", str(size)), compute_s, gbit)
                                      for size in ([bucket] if bucket else BUCKETS))
            seconds[variant, link] = convergence[variant][0] and convergence[variant][0] * (time or simulated[variant, link])
    if benchmark.nodes <= 4:
        auto_runs = {link: benchmark.auto(loss, link, compute_s) for link in MEASURED}
        seconds |= {("tacit, auto", link): time for link, (_, _, time) in auto_runs.items()}
        convergence["tacit, auto"] = auto_runs[MEASURED[0]][:2]

    headers = [header for link in GBIT for header in (f"s at {format_link(link)}" + ("" if measured and link in MEASURED else ", simulated"), "fraction of bound")]
    rows = [["infinitely fast network", f"{lr}", f"{ddp_steps:.0f}"] + [f"{bound:.1f}", "1"] * len(GBIT)]
    for variant, (steps, best) in convergence.items():
        cells = [seconds.get((variant, link)) for link in GBIT]
        rows.append([variant, f"{best or '–'}", f"{steps:.0f}" if steps else "not reached",
                     *(cell for time in cells for cell in ((f"{time:.1f}", f"{bound / time:.2f}") if time else ("–", "–")))])
    table(["method", "lr", "steps", *headers], rows)
    if measured:
        table(["ms per step: measured, simulated", *map(format_link, MEASURED)],
              [[variant, *(f"{1e3 * measured[variant, link][1]:.1f}, {1e3 * simulated[variant, link]:.1f}" for link in MEASURED)] for variant in METHODS])
    slowest = MEASURED[0]
    chart = OUTPUT_DIR / f"{name}-{benchmark.nodes}.svg"
    chart.write_text(bars(f"Seconds to the same loss on links of {format_link(slowest)}{'' if measured else ', simulated'}",
                            {variant: time for (variant, link), time in seconds.items() if link == slowest and time}, bound))
    print(f"\nwrote {chart}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workloads", nargs="*", metavar="workload", help=", ".join(WORKLOADS))
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--methods", default="", help="Run only DDP and the methods that match this regular expression")
    arguments = parser.parse_args()
    for variant in [variant for variant in METHODS if variant != "DDP" and not re.search(arguments.methods, variant)]:
        del METHODS[variant]
    OUTPUT_DIR.mkdir(parents=True, exist_ok=True)
    secret = OUTPUT_DIR / "secret"
    secret.touch(mode=0o600)
    secret.write_text("5" * 64)
    os.environ["TACIT_SECRET_FILE"] = str(secret)
    cache = ResultCache(OUTPUT_DIR / "runs.jsonl")
    for name in arguments.workloads or WORKLOADS:
        report(name, Benchmark(name, arguments.nodes, cache))


if __name__ == "__main__":
    main()
