"""Runs functions from this directory on the ranks of a job, and returns their results.

Importing PyTorch would dominate the run time. A fork server therefore imports it once, and each
process that `tacit launch` starts is a proxy that has the server fork a worker with the proxy's
environment, stdout and stderr.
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


def run(function, ranks=4, timeout=200, flags=(), **kwargs):
    """Call `function`, given as MODULE.NAME, on each rank.

    Return its results, which must be JSON, by rank.
    """
    return run_all([[function, kwargs]], ranks, timeout, flags)[0]


def run_all(calls, ranks=4, timeout=200, flags=()):
    """Make several [function, kwargs] calls in the same job.

    `flags` are passed to `tacit launch`.
    """
    with tempfile.TemporaryDirectory() as directory:
        command = [
            sys.executable,
            "-S",
            "-B",
            __file__,
            fork_server(),
            json.dumps(calls),
            directory,
        ]
        try:
            done = subprocess.run(
                [PROGRAM, "launch", f"--nproc-per-node={ranks}", *flags, "--no-python", *command],
                capture_output=True,
                text=True,
                timeout=timeout,
                cwd=directory,
            )
        except subprocess.TimeoutExpired as error:
            raise TimeoutError((error.stderr or b"")[-3000:].decode(errors="replace")) from None
        if done.returncode:
            raise RuntimeError(done.stderr[-3000:])
        return list(
            zip(
                *(
                    json.loads(pathlib.Path(directory, f"{rank}.json").read_text())
                    for rank in range(ranks)
                )
            )
        )


@functools.cache
def fork_server():
    """Start the fork server, and return the path of its socket.

    Wait for its imports, which would otherwise count against the timeouts of one test.
    """
    directory = tempfile.TemporaryDirectory()
    path = directory.name + "/socket"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        process = subprocess.Popen(
            [sys.executable, "-B", __file__, str(listener.fileno())],
            stdout=subprocess.PIPE,
            pass_fds=[listener.fileno()],
        )
    atexit.register(lambda: (process.kill(), process.wait(), directory.cleanup()))
    with process.stdout:
        assert b"ready\n" in process.stdout, "the fork server has failed"
    return path


def serve(listener):
    import torch

    torch.optim.SGD([torch.zeros(1)], lr=0.1)  # the first optimizer triggers more imports
    for module in (
        "tacit.torch",
        "safetensors.torch",
        "torch.distributed.checkpoint.state_dict",
        "torch.distributed.fsdp",
        "pytest",
    ):
        importlib.import_module(module)
    gc.freeze()  # shortens the ranks' garbage collections
    print("ready", flush=True)

    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        connection, _ = listener.accept()
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            run_worker(connection)
        connection.close()


def run_worker(connection):
    """Run as the rank whose proxy is connected, and exit if the proxy does."""
    request, outputs, _, _ = socket.recv_fds(connection, 1 << 20, 2)
    while not request.endswith(b"\n"):
        request += connection.recv(1 << 20)
    environment, calls, directory = json.loads(request)
    for output, number in zip(outputs, (1, 2)):
        os.dup2(output, number)
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(directory)
    # With more ranks than cores, Gloo's I/O thread would preempt the thread whose lock it then
    # spins on.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    fcntl.fcntl(connection, fcntl.F_SETOWN, os.getpid())
    # SIGIO terminates this process when the proxy exits.
    fcntl.fcntl(connection, fcntl.F_SETFL, os.O_ASYNC)
    try:
        result = []
        for function, kwargs in calls:
            module, name = function.split(".")
            result.append(getattr(importlib.import_module(module), name)(**kwargs))
        pathlib.Path(directory, os.environ.get("RANK", "0") + ".json").write_text(
            json.dumps(result)
        )
        while len(list(pathlib.Path(directory).glob("*.json"))) < int(
            os.environ.get("WORLD_SIZE", "1")
        ):
            time.sleep(0.01)  # other ranks may still be communicating
        connection.send(b"0")
    except BaseException:
        sys.excepthook(*sys.exc_info())
        connection.send(b"1")
    finally:
        sys.stderr.flush()
        os._exit(0)  # the threads of PyTorch's hooks would abort a normal exit


def run_proxy(path, calls, directory):
    """Act as a rank's proxy. Return the worker's exit code, or die if the worker was killed."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(path)
        request = json.dumps([dict(os.environ), json.loads(calls), directory]).encode() + b"\n"
        connection.sendall(request[socket.send_fds(connection, [request], [1, 2]) :])
        return int(connection.recv(1) or os.kill(os.getpid(), signal.SIGKILL))


if __name__ == "__main__":
    if len(sys.argv) == 2:
        serve(socket.socket(fileno=int(sys.argv[1])))
    sys.exit(run_proxy(*sys.argv[1:]))
