"""Sends mutated HTTP requests to a running `tacit watch`: http_server.py PROGRAM [REQUESTS] [SEED].

Fails if the server exits, prints a sanitizer report, sends anything but a fixed message to a client
without the token, or uses too much memory. PROGRAM should be built with AddressSanitizer.
"""

import collections
import contextlib
import os
import pathlib
import random
import re
import socket
import struct
import subprocess
import sys
import tempfile

MAX_GROWTH_MB = 64  # includes the sanitizer's quarantine and its allocator's caches
PROTECTED = b"confidential"
RUN_LOG = (
    b'{"type":"run","format_version":2,"method":"%s","task":"mlp","backend":"sim","nodes":4,"steps":100}\n'
    b'{"type":"metrics","step":10,"val/loss":0.5}\n' % PROTECTED
)
PUBLIC_BODIES = {
    b"",
    b"ok\n",
    b"use GET or HEAD\n",
    b"use the full URL that tacit printed, with ?token=...\n",
}

METHODS = [b"GET"] * 8 + [b"HEAD", b"POST", b"PRI"]
PATHS = [
    b"/",
    b"/health",
    b"/metrics",
    b"/events",
    b"/health/../metrics",
    b"/%6detrics",
    b"http://localhost/",
]
HEADERS = [
    b"Host: localhost",
    b"Host: [::1]:80",
    b"Range: bytes=0-999",
    b"Range: bytes=-999",
    b"Range: bytes=0-1,1-99,5-",
    b"Content-Length: 99999999999",
    b"Transfer-Encoding: chunked",
    b"Expect: 100-continue",
    b"Accept-Encoding: gzip, br",
    b"Connection: keep-alive",
    b"Content-Type: multipart/form-data; boundary=x",
    b"Authorization:",
    b"Cookie: a=b",
]
BODIES = [b"", b"", b"ffffffff\r\nx\r\n0\r\n\r\n", b"GET /metrics HTTP/1.1\r\n\r\n"]
WORDS = [
    b"\r\n",
    b"\r\n\r\n",
    b"%00",
    b"token=",
    b"18446744073709551616",
    *(bytes([c]) for c in b"\0\xff\r\n\t :?&=%,-["),
]
# Each request is a prefix and a part that is repeated to twice the memory limit.
OVERSIZED = [
    (b"GET /", b"a"),
    (b"GET /health HTTP/1.1\r\nX: ", b"a"),
    (b"GET /health HTTP/1.1\r\n", b"X: " + b"a" * 999 + b"\r\n"),
    (b"POST / HTTP/1.1\r\nContent-Length: 999999999\r\n\r\n", b"a"),
]


def generate(rng, token):
    credential = rng.choice([token, token[:-1], token[1:], token[:-1] + b"x", token[::-1], b""])
    target = rng.choice(PATHS) + rng.choice(
        [b"", b"?token=" + credential, b"?a=b&token=" + credential]
    )
    headers = rng.sample(HEADERS + [b"Authorization: Bearer " + credential] * 2, rng.randrange(5))
    return b"\r\n".join(
        [b"%s %s HTTP/1.1" % (rng.choice(METHODS), target), *headers, b"", rng.choice(BODIES)]
    )


def mutate(rng, request):
    start = rng.randrange(len(request) + 1)
    end = start + rng.choice([1, 1, 2, 4, 16])
    part = request[start:end]
    replacements = [
        b"",
        rng.randbytes(len(part)),
        rng.choice(WORDS),
        rng.choice(WORDS) + part,
        part * 2 ** rng.randrange(1, 14),
    ]
    return request[:start] + rng.choice(replacements) + request[end:]


def connect(port):
    connection = socket.create_connection(("127.0.0.1", port), timeout=60)
    # TIME_WAIT would exhaust the ports.
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return connection


def exchange(port, request):
    """Returns the response, or its beginning if it is an event stream."""
    response = b""
    with connect(port) as connection:
        with contextlib.suppress(OSError):  # the server need not read the whole request
            connection.sendall(request)
            if b"\r\n\r\n" not in request:
                connection.shutdown(socket.SHUT_WR)
        with contextlib.suppress(ConnectionResetError):
            while b"\nevent: page" not in response and (part := connection.recv(1 << 16)):
                response += part
    return response


def peak_mb(server):
    return (
        int(re.search(r"VmHWM:\s*(\d+)", pathlib.Path(f"/proc/{server.pid}/status").read_text())[1])
        // 1024
    )


def fuzz(server, count=100_000, seed=0):
    url = re.search(rb":(\d+)/\?token=(\w+)", server.stdout.readline())
    port, token = int(url[1]), url[2]
    owner_request = b"GET /?token=%s HTTP/1.1\r\n\r\n" % token
    assert PROTECTED in exchange(port, owner_request)
    initial_mb = peak_mb(server)
    rng = random.Random(seed)
    statuses = collections.Counter()
    stalled = collections.deque()
    for index in range(count):
        request = generate(rng, token)
        for _ in range(rng.randint(1, 3)):
            request = mutate(rng, request)
        response = exchange(port, request)
        headers, _, body = response.partition(b"\r\n\r\n")
        is_public = body in PUBLIC_BODIES and token not in headers and PROTECTED not in headers
        assert is_public or token in request, (
            f"request {index}, {request[:500]}, received {response[:500]}"
        )
        statuses[headers[9:12].decode() or "none"] += 1
        # Bursts of incomplete requests, which are evicted, time out or are reset.
        if index % 20_000 < 500:
            stalled.append(connect(port))
            stalled[-1].sendall(request[: rng.randrange(20)])
            if len(stalled) > 200:
                stalled.popleft().close()
    for prefix, part in OVERSIZED:
        exchange(port, prefix + part * ((2 * MAX_GROWTH_MB << 20) // len(part)))
    assert PROTECTED in exchange(port, owner_request)
    growth_mb = peak_mb(server) - initial_mb
    print(
        f"{count} requests; statuses: {dict(sorted(statuses.items()))}; peak memory grew by "
        f"{growth_mb} MB"
    )
    assert growth_mb <= MAX_GROWTH_MB


def main(program, *numbers):
    environment = os.environ | {
        "ASAN_OPTIONS": "quarantine_size_mb=8:" + os.environ.get("ASAN_OPTIONS", "")
    }
    with tempfile.TemporaryDirectory() as directory:
        pathlib.Path(directory, "run.jsonl.partial").write_bytes(RUN_LOG)
        # 127.1 resolves to the loopback address, but requires a token like any host name.
        server = subprocess.Popen(
            [program, "watch", directory, "--serve", "127.1:0"],
            stdout=subprocess.PIPE,
            env=environment,
        )
        try:
            fuzz(server, *map(int, numbers))
            server.terminate()
            # Every sanitizer report is fatal.
            assert server.wait(60) in (0, 128 + 15), "the server has failed"
        finally:
            server.kill()


if __name__ == "__main__":
    main(*sys.argv[1:])
