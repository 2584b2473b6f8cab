"""Tests `tacit reproduce --download` against a local server."""

import functools
import http.server
import os
import pathlib
import subprocess
import threading

import pytest

from job import PROGRAM

COMMAND = [PROGRAM, "reproduce", "lupa", "--quick", "--nodes=2", "--variant=rounds"]


@pytest.fixture
def mirror(tmp_path):
    """Serve the directory `mirror`, and return its URL."""
    (tmp_path / "mirror/libsvm").mkdir(parents=True)
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path / "mirror")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def reproduce(directory, *flags):
    variables = os.environ | {"no_proxy": "127.0.0.1"}
    return subprocess.run(
        [*COMMAND, *flags], cwd=directory, env=variables, capture_output=True, text=True
    )


def test_missing_data_names_the_remedy(tmp_path):
    assert "does not contain libsvm; add --download" in reproduce(tmp_path, "--data=data").stderr


@pytest.mark.parametrize(("text", "error"), [(None, "cannot download"), ("+1 1:1", "SHA-256")])
def test_a_failed_download_leaves_nothing(text, error, mirror, tmp_path):
    if text:
        (tmp_path / "mirror/libsvm/a9a").write_text(text)
    done = reproduce(tmp_path, "--download", "--mirror", mirror)
    assert done.returncode == 2 and error in done.stderr
    assert not list((tmp_path / "data").iterdir())


def test_the_real_file_is_downloaded_once_and_trained_on(mirror, tmp_path):
    original = pathlib.Path(os.environ.get("TACIT_DATA", ""), "libsvm/a9a").absolute()
    if not original.exists():
        pytest.skip("TACIT_DATA has no libsvm/a9a")
    (tmp_path / "mirror/libsvm/a9a").symlink_to(original)
    for downloads in 1, 0:
        done = reproduce(tmp_path, "--download", "--mirror", mirror)
        assert done.returncode == 0, done.stderr
        assert done.stderr.count("downloading") == downloads
        assert "data/libsvm/a9a" in done.stdout
