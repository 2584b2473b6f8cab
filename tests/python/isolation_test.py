"""Tests that another user of a machine cannot reach a job's store or its local sockets."""

import contextlib
import multiprocessing
import os
import pathlib
import pwd
import select
import socket
import struct

import pytest
import torch.distributed as dist

import job
import launch
from capabilities_test import CAP_SETUID, capabilities
from training import rank

pytestmark = [
    pytest.mark.privileged,
    pytest.mark.skipif(
        os.geteuid() != 0 or not capabilities() & CAP_SETUID,
        reason="only root can become another user",
    ),
]

STORE_SERVER = "127.0.0.2"
ROSTER_REQUEST = struct.pack("=4i", -1, 0, 0, 0)


def as_user(name, function, *arguments):
    """Call a function in a child process of that user."""
    with multiprocessing.get_context("fork").Pool(
        1, os.setuid, [pwd.getpwnam(name).pw_uid]
    ) as pool:
        return pool.apply(function, arguments)


def store_request(key):
    """Return the bytes with which a client of TCPStore sets a key, and reads the key "secret"."""

    def sized(text):
        return struct.pack("=Q", len(text)) + text.encode()

    validate = struct.pack("=BI", 0, 0x3C85F7CE)
    return validate + b"\x01" + sized(f"/{key}") + sized("written") + b"\x03" + sized("/secret")


def ask(address, request, size):
    """Return the first bytes of the answer, or fewer if the server closes the connection."""
    family = socket.AF_UNIX if isinstance(address, str) else socket.AF_INET
    with socket.socket(family) as connection:
        connection.connect(address)
        with contextlib.suppress(ConnectionError):
            connection.sendall(request)
            return connection.recv(size, socket.MSG_WAITALL)
        return b""


def connect_to_server(port, source_address):
    """Return whether the store's own socket accepts a connection from that address."""
    with socket.socket() as connection:
        connection.settimeout(1)
        connection.bind((source_address, 0))
        return connection.connect_ex((STORE_SERVER, port)) == 0


def server_is_listening(port):
    server = f"{socket.inet_aton(STORE_SERVER)[::-1].hex()}:{port:04x}".upper()
    return f"{server} 00000000:0000 0A" in pathlib.Path("/proc/net/tcp").read_text()


def can_listen_on_ipv6(port):
    """Return whether a client that resolves `localhost` could be led to this process."""
    with contextlib.suppress(OSError), socket.create_server(("::1", port), family=socket.AF_INET6):
        return True
    return False


def attack_store():
    port = int(os.environ["MASTER_PORT"])
    assert not as_user("nobody", can_listen_on_ipv6, port)
    store = dist.TCPStore("127.0.0.1", port)
    store.set("secret", "weights")
    for user, is_allowed in ("nobody", False), ("root", True):
        key = f"{user} on rank {rank()}"
        answer = as_user(user, ask, ("127.0.0.1", port), store_request(key), 8 + len("weights"))
        assert answer[8:] == b"weights" if is_allowed else not answer
        assert store.check([key]) == is_allowed
    if rank() == 0:
        job.wait_until(lambda: server_is_listening(port))
        for source_address in "127.0.0.1", STORE_SERVER, "127.99.0.1":
            assert not as_user("nobody", connect_to_server, port, source_address)


def test_another_user_cannot_read_or_write_the_store_on_any_machine():
    launch.run(attack_store)


def is_closed_before_older_connection(name):
    """Return whether a listener closes another user's connection, and keeps an older one of root.

    Neither sends anything. The listener takes the user from the time of `connect`.
    """
    with socket.socket(socket.AF_UNIX) as own, socket.socket(socket.AF_UNIX) as other:
        own.connect(name)
        os.setuid(pwd.getpwnam("nobody").pw_uid)
        other.connect(name)
        other.settimeout(job.TIMEOUT_S)
        poll = select.poll()
        poll.register(own, select.POLLRDHUP)
        return other.recv(1) == b"" and not poll.poll(0)


def attack_local_sockets():
    gateway = os.environ["TACIT_GATEWAY"]
    assert len(as_user("root", ask, f"\0{gateway}", ROSTER_REQUEST, 8)) == 8
    assert not as_user("nobody", ask, f"\0{gateway}", ROSTER_REQUEST, 8)
    own = set(map(os.path.realpath, pathlib.Path("/proc/self/fd").iterdir()))
    inodes = {path.rpartition("socket:")[2].strip("[]") for path in own}
    rows = map(str.split, pathlib.Path("/proc/net/unix").read_text().splitlines())
    names = {row[-1][1:] for row in rows if row[6] in inodes and row[-1].startswith("@tacit-")}
    names.add(gateway)
    assert len(names) > 1
    for name in names:
        assert as_user("root", is_closed_before_older_connection, f"\0{name}"), name


def test_another_user_cannot_use_the_local_sockets_on_any_machine():
    launch.run(attack_local_sockets)
