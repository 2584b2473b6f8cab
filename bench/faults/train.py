"""An ordinary DDP script that trains 124M parameters until a deadline, and saves regularly.

Usage: train.py DEADLINE SAVE_INTERVAL_S. A sleep stands for most of a GPU's work.
"""

import os
import sys
import time

import torch
import torch.distributed as dist

sys.path.append(os.path.join(os.path.dirname(__file__), "../costs"))
from model import TOKENS, make_model

FIRST_SAVE_S = 60
SLEEP_S = 1


def main(deadline, interval_s):
    dist.init_process_group("gloo")
    module = make_model()
    optimizer = torch.optim.AdamW(module.parameters(), 1e-4, fused=True)
    step, save_at = 0, time.time() + FIRST_SAVE_S
    if os.path.exists("saved.pt"):
        saved = torch.load("saved.pt")
        module.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved.pop("optimizer"))
        step, save_at = saved["step"], time.time() + interval_s
        del saved
    model = torch.nn.parallel.DistributedDataParallel(module, gradient_as_bucket_view=True)
    torch.manual_seed(1000 * step + dist.get_rank())
    is_late = torch.zeros(1)
    while not is_late:
        optimizer.zero_grad()
        model(torch.randint(TOKENS, (2, 1))).sin().mean().backward()
        time.sleep(SLEEP_S)
        optimizer.step()
        step += 1
        is_late.fill_(time.time() > deadline)
        dist.all_reduce(is_late)
        print(f"step {step}")
        if dist.get_rank() == 0 and time.time() > save_at:
            saved = {"model": module.state_dict(), "optimizer": optimizer.state_dict()}
            torch.save(saved | {"step": step}, "saved.pt")
            save_at += interval_s
            print("saved")
    dist.destroy_process_group()


main(*map(float, sys.argv[1:]))
