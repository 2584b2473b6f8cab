"""Runs functions of this folder as a job of several processes and returns what each of them has returned.

Most of their time would go into importing PyTorch. So one process has done that before, the nursery, and each rank that
`tacit launch` starts has itself played by a fork of it, with the rank's environment and outputs.
"""

import atexit
import fcntl
import functools
import gc
import importlib
import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import tempfile
import time

HERE = pathlib.Path(__file__).parent
PROGRAM = os.environ.get("TACIT_PROGRAM", "tacit")


def run(function, ranks=4, timeout=200, flags=(), **words):
    """`function` is MODULE.NAME, called with `words`; what it returns must be JSON. A list, by rank."""
    return play([[function, words]], ranks, timeout, flags)[0]


def play(calls, ranks=4, timeout=200, flags=()):
    """Several calls one after the other in the same processes. `flags`: of `tacit launch`."""
    with tempfile.TemporaryDirectory() as folder:
        rank = [sys.executable, "-S", "-B", __file__, nursery(), json.dumps(calls), folder]
        done = subprocess.run([PROGRAM, "launch", "-n", str(ranks), *flags, "--", *rank], capture_output=True, text=True,
                              timeout=timeout, cwd=folder)
        if done.returncode:
            raise RuntimeError(done.stderr[-3000:])
        return list(zip(*(json.loads(pathlib.Path(folder, f"{rank}.json").read_text()) for rank in range(ranks))))


@functools.cache
def nursery():
    """Begins it, and returns the path of the socket on which it is asked for ranks."""
    folder = tempfile.TemporaryDirectory()
    path = folder.name + "/door"
    with socket.socket(socket.AF_UNIX) as door:
        door.bind(path)
        door.listen()
        process = subprocess.Popen([sys.executable, "-B", __file__, str(door.fileno())], pass_fds=[door.fileno()])
    atexit.register(lambda: (process.kill(), process.wait(), folder.cleanup()))
    return path


def nurse(door):
    import tacit.torch  # noqa: F401: what all ranks want
    import torch

    torch.optim.SGD([torch.zeros(1)], lr=0.1)  # for whose first one PyTorch 2 imports as much again
    for module in ("torch.distributed.checkpoint.state_dict", "torch.distributed.fsdp", "pytest"):
        importlib.import_module(module)
    gc.freeze()  # shortens the ranks' garbage collections, and each wrapper's search for DDP objects

    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        line, _ = door.accept()
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            become(line)
        line.close()


def become(line):
    """The rank at the other end, with which it ends."""
    asked, outputs, _, _ = socket.recv_fds(line, 1 << 20, 2)
    while not asked.endswith(b"\n"):
        asked += line.recv(1 << 20)
    environment, calls, folder = json.loads(asked)
    for output, number in zip(outputs, (1, 2)):
        os.dup2(output, number)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    # With more ranks than cores, Gloo's I/O thread would preempt the thread whose lock it then spins on.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    fcntl.fcntl(line, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(line, fcntl.F_SETFL, os.O_ASYNC)  # SIGIO, which ends a process, once the rank has gone
    try:
        result = []
        for function, words in calls:
            module, name = function.split(".")
            result.append(getattr(importlib.import_module(module), name)(**words))
        pathlib.Path(folder, os.environ.get("RANK", "0") + ".json").write_text(json.dumps(result))
        while len(list(pathlib.Path(folder).glob("*.json"))) < int(os.environ.get("WORLD_SIZE", "1")):
            time.sleep(0.01)  # nobody leaves while others still talk
        line.send(b"0")
    except BaseException:
        sys.excepthook(*sys.exc_info())
        line.send(b"1")
    finally:
        sys.stderr.flush()
        os._exit(0)  # the threads of PyTorch's hooks would abort a process that ends as others do


def ask(path, calls, folder):
    """Returns the exit code, or is killed as the rank was."""
    with socket.socket(socket.AF_UNIX) as line:
        line.connect(path)
        asked = json.dumps([dict(os.environ), json.loads(calls), folder]).encode() + b"\n"
        line.sendall(asked[socket.send_fds(line, [asked], [1, 2]):])
        return int(line.recv(1) or os.kill(os.getpid(), signal.SIGKILL))


if __name__ == "__main__":
    if len(sys.argv) == 2:
        nurse(socket.socket(fileno=int(sys.argv[1])))
    sys.exit(ask(*sys.argv[1:]))
