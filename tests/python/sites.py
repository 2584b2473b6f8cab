"""Runs jobs of sites on the loopback interface, behind proxies that can refuse, reset, corrupt or
hold their connections.
"""

import asyncio
import collections
import contextlib
import itertools
import json
import os
import pathlib
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
import zlib

import job

SECRET = "5e" * 32
_reservations = []  # descriptors


def train(
    directory,
    method="auto",
    parallel=None,
    step_s=0.02,
    save_every=20,
    dtype="float32",
    frozen_seed=0,
    width=64,
    data_seed=None,
    random_buffer=False,
    batch_norm=False,
    one_cycle=True,
    record_every=5,
    lr=0.003,
    device="cpu",
    masters=False,
    offloads=False,
    target_mean=0,
    **options,
):
    """Train as one site until the job is finished or the file `stop` exists.

    Resume from the site's checkpoint, if any. `offloads` keeps the master weights or the shards in
    host memory.
    """
    import torch
    import torch.distributed as dist

    import devices
    import tacit.torch
    from master_weights import MasterSGD
    from tacit.torch._replica import _shards

    torch.set_num_threads(1)
    device = devices.select(device)
    directory, rank = pathlib.Path(directory), int(os.environ.get("RANK", 0))

    def log(**event):
        with open(directory / "events.jsonl", "a") as file:
            file.write(json.dumps({"time": time.time(), **event}) + "\n")

    def whole_state():
        return {name: _shards.whole(value).cpu() for name, value in model.state_dict().items()}

    def checksum(state, skipped=("tracked", "running_mean", "running_var")):
        return zlib.crc32(
            b"".join(
                value.float().numpy().tobytes()
                for name, value in state.items()
                if not name.endswith(skipped)
            )
        )

    (directory / f"{rank}.pid").write_text(str(os.getpid()))
    torch.manual_seed(frozen_seed)
    frozen = torch.nn.Linear(32, 32).requires_grad_(False)
    torch.manual_seed(os.getpid())
    model = torch.nn.Sequential(
        frozen, torch.nn.Linear(32, width), torch.nn.ReLU(), torch.nn.Linear(width, 7)
    ).to(getattr(torch, dtype))
    if batch_norm:
        model.insert(2, torch.nn.BatchNorm1d(width))
    if random_buffer:
        model.register_buffer("projection", torch.randn(4))
    saved = (
        torch.load(directory / "checkpoint.pt") if (directory / "checkpoint.pt").exists() else {}
    )
    if saved:
        model.load_state_dict(saved["model"])
    model.to(device)
    if parallel:
        dist.init_process_group(devices.backend(device))
        for tensor in model.state_dict().values():
            dist.broadcast(tensor, 0)
    trained = torch.nn.parallel.DistributedDataParallel(model) if parallel == "ddp" else model
    if parallel == "fsdp":
        from torch.distributed.fsdp import CPUOffloadPolicy, OffloadPolicy, fully_shard

        mesh = dist.device_mesh.init_device_mesh(device.type, (dist.get_world_size(),))
        policy = CPUOffloadPolicy(pin_memory=False) if offloads else OffloadPolicy()
        fully_shard(model, mesh=mesh, offload_policy=policy)
    if masters:
        optimizer = MasterSGD(model[1:], "groups", "cpu" if offloads else device)
    else:
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr)
    cycle = one_cycle and options.get("steps")
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, lr, cycle) if cycle else None
    site = tacit.torch.Site(
        trained,
        optimizer,
        method,
        batch_size=16,
        scheduler=scheduler,
        state=saved.get("site"),
        **options,
    )
    if data_seed is not None:
        torch.manual_seed(data_seed)
    steps = 0
    rounds = 0
    first_step = site.step
    while not site.finished and not site._ranks.broadcast((directory / "stop").exists()):
        while (directory / "pause").exists():
            time.sleep(0.05)
        if (directory / "leave").exists():
            return site.close()
        # The first loss must be precise.
        inputs = torch.randn(16 if steps else 256, 32, dtype=frozen.weight.dtype, device=device)
        optimizer.zero_grad()
        loss = (trained(inputs) - inputs[:, :7] - target_mean).square().mean()
        if (directory / "diverge").exists():
            loss = loss * torch.nan
        loss.backward()
        site.report_loss(loss)
        time.sleep(step_s)
        shared_samples = site._driver.shared_samples
        optimizer.step()
        rounds += site._driver.shared_samples > shared_samples
        if scheduler:
            scheduler.step()  # raises beyond its last step
        steps += 1
        if steps == 1 and rank == 0:
            log(first_loss=loss.item())
        assert site.step >= steps
        if site.step % record_every:
            continue
        with site.shared_model():
            state = whole_state()
            if rank == 0:
                log(
                    steps=steps,
                    step=site.step,
                    loss=loss.item(),
                    sites=sorted(site.sites),
                    generation=site._driver._job.session.generation,
                    checksum=checksum(state),
                    **site.state_dict(),
                )
            if rank == 0 and site.step % save_every == 0:
                torch.save(
                    {"model": state, "site": site.state_dict()}, directory / "checkpoint.tmp"
                )
                os.replace(directory / "checkpoint.tmp", directory / "checkpoint.pt")
    skipped_steps = site.step - first_step - steps
    site.end()
    return {
        "steps": steps,
        "rounds": rounds,
        "skipped_steps": skipped_steps,
        "step": site.samples // (16 * site._ranks.size),  # the job may exceed `steps`
        "samples": site.samples,
        "checksum": checksum(whole_state(), skipped="tracked"),
    }


def drift(directory, samples, **options):
    """Join with a model that has seen `samples`.

    An untrained one changes until it is replaced. Return the final weights.
    """
    import torch

    import tacit.torch

    model = torch.nn.ParameterList([torch.full((4,), 5.0 if samples else 0.0)])
    optimizer = torch.optim.SGD(model.parameters(), 0.001)
    model[0].grad, state = torch.ones(4), {"job_name": "drift", "samples": samples}
    with tacit.torch.Site(
        model, optimizer, tacit.LocalSGD(period=10**5), batch_size=1, state=state, **options
    ):
        while model[0][0] <= 0:
            time.sleep(0.02)
            optimizer.step()
            pathlib.Path(directory, "has_stepped").touch()
    return model[0].tolist()


def train_master_weights(directory, location, index, **options):
    """Decrease one of two bfloat16 weights from 1, in steps that are too small for that type.

    Return the master weights.
    """
    import torch

    import tacit.torch
    from master_weights import MasterSGD

    model = torch.nn.ParameterList([torch.ones(2, dtype=torch.bfloat16)])
    optimizer = MasterSGD(model, location)
    with tacit.torch.Site(
        model, optimizer, tacit.LocalSGD(period=4), batch_size=1, min_sites=2, **options
    ):
        for _ in range(100):
            time.sleep(0.01)
            model[0].grad = 0.002 * torch.eye(2, dtype=torch.bfloat16)[index]
            optimizer.step()
    return (
        optimizer.state[model[0]]["master"] if location == "state" else optimizer.copies[0]
    ).tolist()


def try_unsupported_layouts(directory, **options):
    """Return the errors for two ranks with different layers, with shards on one rank each, and
    without DDP, also with master weights.
    """
    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import fully_shard

    import tacit.torch

    def error_of(model, has_masters=False):
        weights = [p.detach().clone() if has_masters else p for p in model.parameters()]
        optimizer = torch.optim.SGD(weights, 0.1)
        try:
            with tacit.torch.Site(model, optimizer, batch_size=1, **options):
                model(torch.full((4,), float(dist.get_rank()))).sum().backward()
                for weight, parameter in zip(weights, model.parameters()):
                    weight.grad = parameter.grad
                optimizer.step()
        except tacit.ConfigError as error:
            return str(error)

    dist.init_process_group("gloo")
    mesh = dist.device_mesh.init_device_mesh("cpu", (2, 1), mesh_dim_names=("stage", "shard"))
    return [
        error_of(torch.nn.Linear(4, 4 + dist.get_rank())),
        error_of(fully_shard(torch.nn.Linear(4, 4), mesh=mesh["shard"])),
        error_of(torch.nn.Linear(4, 4)),
        error_of(torch.nn.Linear(4, 4), has_masters=True),
    ]


def free_port():
    """Return an unused port below the ephemeral range, so that no outgoing connection takes it
    while a site restarts.
    """
    while True:
        port = 10000 + int.from_bytes(os.urandom(2), "little") % 19000
        with contextlib.suppress(OSError), socket.socket() as probe:
            probe.bind(("", port))
            # Other tests must not choose it before it is in use.
            with socket.socket(socket.AF_UNIX) as reservation:
                reservation.bind(f"\0tacit-test-port-{port}")
                _reservations.append(reservation.detach())
            while len(_reservations) > 200:
                os.close(_reservations.pop(0))
            return port


_job_numbers = itertools.count()


def site_options(ranks=1):
    """Return the options that make the processes of `job.run` independent sites of a new job.

    All processes must call this. Sites of several `ranks` each get their own default process group.
    """
    import torch.distributed as dist

    index, rank = divmod(int(os.environ["RANK"]), ranks)
    if ranks > 1 and not dist.is_initialized():
        store = dist.FileStore(f"site{index}.store", ranks)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks)
    port = free_port()
    first_address = pathlib.Path(f"job{next(_job_numbers)}.address")
    if index == rank == 0:
        first_address.symlink_to(f"127.0.0.1:{port}")  # unlike a write, this is atomic
    wait_until(first_address.is_symlink, 60)
    return {
        "backend": "",
        "name": f"site{index}",
        "port": port,
        "join": os.readlink(first_address) if index else "",
        "min_sites": int(os.environ["WORLD_SIZE"]) // ranks,
        "batch": "grow",
    }


def wait_until(condition, seconds, explain=str, interval_s=0.05):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(explain())
        time.sleep(interval_s)
    return result


class Site:
    """The processes and files of one site.

    Attributes:
        accepts: Whether other sites can connect to it.
        is_cut_off: Whether all of its traffic is held up.
        bytes_per_s: The limit for each of its connections and directions, if any.
        variables: Further environment variables.
    """

    def __init__(self, cluster, name, ranks, accepts, program, options):
        self.cluster, self.name, self.ranks, self.accepts = cluster, name, ranks, accepts
        self.program, self.options = program, options
        self.directory = cluster.directory / name
        self.directory.mkdir()
        self.port, self.proxy_port = free_port(), free_port()
        self.is_cut_off, self.processes, self.secret = False, [], SECRET
        self.bytes_per_s, self.variables = None, {}
        self.events, self._read_bytes, self.started = [], 0, 0.0

    def start(self):
        first = next(iter(self.cluster.sites.values()))
        join = "" if self is first else f"127.0.0.1:{first.proxy_port}"
        environment = (
            os.environ
            | {
                "TACIT_SECRET": self.secret,
                "TACIT_SITE": self.name,
                "TACIT_PORT": str(self.port),
                "TACIT_JOIN": join,
                "TACIT_ADVERTISE": f"127.0.0.1:{self.proxy_port}",
                "GLOO_SOCKET_IFNAME": "lo",
                "OMP_NUM_THREADS": "1",
            }
            | self.variables
        )
        self.started = time.time()
        for path in self.directory.glob("*.pid"):
            path.write_text("")
        with open(self.directory / "output", "a") as output:
            self.processes = [
                subprocess.Popen(
                    command,
                    env=environment | variables,
                    cwd=self.directory,
                    stdout=output,
                    stderr=output,
                )
                for command, variables in self._commands()
            ]
        return self

    def _commands(self):
        """Return each process's command and variables.

        A script runs under torchrun if it has several ranks.
        """
        if isinstance(self.program, list):
            torchrun = [
                "-m",
                "torch.distributed.run",
                "--standalone",
                "--local_addr=127.0.0.1",
                f"--nproc_per_node={self.ranks}",
            ]
            return [
                ([sys.executable, "-B", *(torchrun if self.ranks > 1 else []), *self.program], {})
            ]
        calls = json.dumps([[self.program, {"directory": str(self.directory), **self.options}]])
        common = {
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(free_port()),
            "WORLD_SIZE": str(self.ranks),
        }
        return [
            (
                [
                    sys.executable,
                    "-S",
                    "-B",
                    job.__file__,
                    job.fork_server(),
                    calls,
                    self.directory,
                ],
                common | {"RANK": str(rank), "LOCAL_RANK": str(rank)} if self.ranks > 1 else {},
            )
            for rank in range(self.ranks)
        ]

    def recent(self, key, since=None):
        """Return the events with a key since a time, by default that of the last start."""
        with (
            contextlib.suppress(FileNotFoundError),
            open(self.directory / "events.jsonl", "rb") as file,
        ):
            file.seek(self._read_bytes)
            for line in file:
                if not line.endswith(b"\n"):
                    break  # it is still being written, and its rest would look like another line
                self._read_bytes += len(line)
                self.events.append(json.loads(line))
        return [
            event
            for event in self.events
            if key in event and event["time"] >= (self.started if since is None else since)
        ]

    @property
    def pids(self):
        return [
            int(text) for path in sorted(self.directory.glob("*.pid")) if (text := path.read_text())
        ]

    @property
    def output(self):
        return (self.directory / "output").read_text()

    @property
    def first_loss(self):
        """The loss of the model with which the site has last started."""
        return self.recent("first_loss")[0]["first_loss"]

    @property
    def job_name(self):
        return self.recent("job_name", 0)[-1]["job_name"]

    def send_signal(self, number):
        for pid in self.pids if self.is_running() else ():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, number)

    def is_running(self):
        return any(process.poll() is None for process in self.processes)

    def kill(self):
        self.send_signal(signal.SIGKILL)
        for process in self.processes:
            process.terminate()  # torchrun and Ray then stop their workers
            process.wait()

    def result(self, seconds=60):
        """Wait for the site to exit, and return its ranks' results, or None if it has failed."""
        wait_until(lambda: not self.is_running(), seconds, self.cluster.describe)
        if any(process.returncode for process in self.processes):
            return None
        if isinstance(self.program, list):
            return [self.output]
        return [
            json.loads((self.directory / f"{rank}.json").read_text())[0]
            for rank in range(self.ranks)
        ]


class Cluster:
    """Starts sites, of which the first starts the job. Use it as a context manager.

    Attributes:
        close_delay_s: How long the end of a connection takes to reach the other site.
    """

    def __init__(self, directory, **options):
        self.directory, self.options = (
            pathlib.Path(directory),
            {"heartbeat_timeout_s": 2, "timeout_s": 90, **options},
        )
        self.sites, self.sent_bytes = {}, collections.Counter()  # by site
        self.close_delay_s = 0
        self._connections, self._corrupts, self._servers = {}, set(), []
        self._sent, self._starved = collections.Counter(), set()  # by writer
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for site in self.sites.values():
            site.kill()
            self.reset(site)
        for server in self._servers:
            self._loop.call_soon_threadsafe(server.close)

    def add(self, name, ranks=1, accepts=True, program="sites.train", start=True, **options):
        """Add a site whose program is a function, which receives the options, or a list of a script
        and its arguments.
        """
        site = self.sites[name] = Site(self, name, ranks, accepts, program, self.options | options)
        serve = asyncio.start_server(
            lambda *streams: self._forward(site, *streams), "127.0.0.1", site.proxy_port
        )
        self._servers.append(asyncio.run_coroutine_threadsafe(serve, self._loop).result())
        return site.start() if start else site

    def reset(self, site):
        """Reset all connections of a site."""

        def abort():
            for writer, ends in list(self._connections.items()):
                if site in ends:
                    _reset(writer)

        self._loop.call_soon_threadsafe(abort)

    def corrupt(self, site):
        """Flip a bit in the next large block that a site sends or receives."""
        self._corrupts.add(site)
        wait_until(lambda: site not in self._corrupts, 30, self.describe)

    def starve_control_connection(self, seconds):
        """Hold up all but the busiest connection between two sites, as congestion can."""
        # One writer for each direction.
        busiest = sorted(self._connections, key=self._sent.__getitem__)[-2:]
        self._starved = set(self._connections) - set(busiest)
        assert self._starved
        time.sleep(seconds)
        self._starved = set()

    def await_training(self, *sites, seconds=60):
        """Wait until the shared model advances on all of these sites, with exactly them as the
        job's members.
        """
        since, names = time.time(), sorted(site.name for site in sites)

        def advances(site):
            return (
                len(
                    {
                        event["samples"]
                        for event in site.recent("samples", since)
                        if event["sites"] == names
                    }
                )
                > 2
            )

        wait_until(lambda: all(map(advances, sites)), seconds, self.describe)

    def finish(self, *sites):
        """Stop the sites, check that the job had one shared model throughout, and return their
        ranks' results.
        """
        for site in sites:
            (site.directory / "stop").touch()
        results = [result for site in sites for result in site.result() or [None]]
        assert all(results), self.describe()
        assert len({(result["checksum"], result["step"]) for result in results}) == 1, (
            self.describe()
        )
        self.check_shared_models()
        return results

    def results(self, sites, seconds=300):
        """Wait for sites, which must all succeed, and return the result of each one's rank 0."""

        def has_failed():
            return any(process.poll() for site in sites for process in site.processes)

        wait_until(
            lambda: has_failed() or not any(site.is_running() for site in sites),
            seconds,
            self.describe,
        )
        assert not has_failed(), self.describe()
        return [site.result()[0] for site in sites]

    def check_shared_models(self):
        """Check that sites which have seen the same samples in the same generation have the same
        model.
        """
        seen, compared = {}, 0
        for site in self.sites.values():
            for event in site.recent("checksum", 0):
                first = seen.setdefault(
                    (event["generation"], tuple(event["sites"]), event["samples"] // site.ranks),
                    (site, event),
                )
                assert first[0] is site or first[1]["checksum"] == event["checksum"], (
                    first[1],
                    event,
                )
                compared += first[0] is not site
        return compared

    def describe(self):
        return "".join(
            f"\n=== {site.name}: {site.recent('samples')[-1:]}\n{site.output[-1500:]}"
            for site in self.sites.values()
            if site.processes
        )

    def _owner(self, port):
        """Return the site that has opened a connection from this local port."""
        rows = (line.split() for line in pathlib.Path("/proc/net/tcp").read_text().splitlines())
        names = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(f":{port:04X}")}
        for site in list(self.sites.values()):
            for pid in site.pids:
                for descriptor in pathlib.Path(f"/proc/{pid}").glob("fd/*"):
                    with contextlib.suppress(OSError):
                        if os.readlink(descriptor) in names:
                            return site
        return None

    async def _forward(self, target, reader, writer):
        ends, writers = {target}, [writer]
        with contextlib.suppress(OSError):
            if target.accepts:
                client = self._owner(writer.get_extra_info("peername")[1])
                ends = {target, client} - {None}
                await self._pass_partition(ends)
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", target.port)
                writers.append(far_writer)
                self._connections |= dict.fromkeys(writers, ends)
                await asyncio.gather(
                    self._copy(reader, far_writer, ends, client),
                    self._copy(far_reader, writer, ends, target),
                )
        for one in writers:
            self._connections.pop(one, None)
            one.close() if len(writers) > 1 else _reset(one)

    async def _pass_partition(self, ends, writer=None):
        while writer in self._starved or any(site.is_cut_off for site in ends):
            await asyncio.sleep(0.05)

    async def _copy(self, reader, writer, ends, sender):
        with contextlib.suppress(OSError):
            while data := bytearray(
                await reader.read(1 << (13 if any(site.bytes_per_s for site in ends) else 16))
            ):
                await self._pass_partition(ends, writer)
                if len(data) > 600 and self._corrupts & ends:
                    self._corrupts -= ends
                    data[len(data) // 2] ^= 4
                self._sent[writer] += len(data)
                self.sent_bytes[sender] += len(data)
                writer.write(data)
                await writer.drain()
                for site in ends:
                    if site.bytes_per_s:
                        await asyncio.sleep(len(data) / site.bytes_per_s)
        await self._pass_partition(ends)
        await asyncio.sleep(self.close_delay_s)
        writer.close()


def _reset(writer):
    with contextlib.suppress(OSError):
        writer.get_extra_info("socket").setsockopt(
            socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
        )
    writer.transport.abort()
