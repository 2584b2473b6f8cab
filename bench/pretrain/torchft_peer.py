"""Sets up torchft's Streaming DiLoCo, with one replica group on each host of scripts/hosts."""

import os

import torch
import torch.distributed as dist
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

HOSTS = os.environ["TACIT_HOSTS"].split()
LIGHTHOUSE_PORT = 29510
STORE_PORT = 29511
MIN_REPLICAS = 2

_servers = []  # they stop when they are freed


def start_lighthouse(**timeouts):
    """Call it on the first host."""
    _servers.append(LighthouseServer(f"0.0.0.0:{LIGHTHOUSE_PORT}", MIN_REPLICAS, **timeouts))


def make_manager(index, **timeouts):
    """Returns a host's manager. Like tacit, it does not transfer the inner optimizer's state."""
    _servers.append(dist.TCPStore(HOSTS[index], STORE_PORT, is_master=True, wait_for_workers=False))
    return Manager(
        ProcessGroupGloo(),
        load_state_dict=lambda _: None,
        state_dict=dict,
        min_replica_size=MIN_REPLICAS,
        use_async_quorum=False,
        rank=0,
        world_size=1,
        store_addr=HOSTS[index],
        store_port=STORE_PORT,
        hostname=HOSTS[index],
        replica_id=str(index),
        init_sync=False,
        lighthouse_addr=f"http://{HOSTS[0]}:{LIGHTHOUSE_PORT}",
        **timeouts,
    )


def attach_diloco(manager, model, optimizer, config):
    """Hooks into the optimizer. Nothing is quantized, because torchft needs a GPU for that.

    `config` has the `period`, `fragments`, `delay`, `outer_lr` and `momentum`.
    """
    fragments = [torch.nn.ParameterList() for _ in range(config.fragments)]
    for parameter in sorted(model.parameters(), key=torch.numel, reverse=True):
        min(fragments, key=lambda part: sum(map(torch.numel, part))).append(parameter)
    outer = [
        torch.optim.SGD(part.parameters(), config.outer_lr, config.momentum, nesterov=True)
        for part in fragments
    ]
    DiLoCo(
        manager,
        fragments,
        optimizer,
        outer,
        config.period,
        use_bucketization=True,
        fragment_sync_delay=config.delay,
        fragment_update_alpha=0.5,
    ).__enter__()
