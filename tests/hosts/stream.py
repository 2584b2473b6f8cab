#!/usr/bin/env python3
"""Measures one TCP stream.

Run `stream.py receive ADDRESS`, then `stream.py send ADDRESS BYTES`, which prints bytes/s.
"""

import socket
import sys
import time

PORT = 29600
CHUNK = 1 << 18


def receive(address):
    with socket.create_server((address, PORT)) as server:
        connection, _ = server.accept()
        buffer = bytearray(CHUNK)
        while connection.recv_into(buffer):
            pass
        connection.sendall(b"!")


def connect(address):
    for _ in range(100):
        try:
            return socket.create_connection((address, PORT))
        except ConnectionRefusedError:
            time.sleep(0.02)
    sys.exit(f"stream.py: cannot connect to {address}")


def send(address, size):
    connection, chunk = connect(address), bytes(CHUNK)
    begin = time.perf_counter()
    for _ in range(-(-size // CHUNK)):
        connection.sendall(chunk)
    connection.shutdown(socket.SHUT_WR)
    connection.recv(1)
    print(-(-size // CHUNK) * CHUNK / (time.perf_counter() - begin))


if sys.argv[1] == "receive":
    receive(sys.argv[2])
else:
    send(sys.argv[2], int(sys.argv[3]))
