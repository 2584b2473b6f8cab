"""Tests --share: the copy before a start, the mirrors, and the jobs that continue from them."""

import contextlib
import itertools
import os
import pathlib
import random
import re
import shlex
import shutil
import subprocess
import sys
import threading
import time

import pytest
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import job
import launch
from training import make_model, make_optimizer, rank, train


def create(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def files_in(directory):
    paths = (path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_text() for path in paths}


@contextlib.contextmanager
def machines(root, names, flags, function):
    """Start a job in the directories with these names."""
    with contextlib.ExitStack() as stack:
        count, *address = launch.local_job(len(names))
        flags = [address[0], *flags] if "--nnodes" in flags else [count, *address, *flags]
        first = stack.enter_context(launch.start(root / names[0], flags, function))
        joining = [f"--join={first.invitation()}"]
        others = [launch.start(root / name, joining, function) for name in names[1:]]
        yield [first, *map(stack.enter_context, others)]


def do_nothing():
    pass


def copy(root, names, *flags):
    with machines(root, names, flags, do_nothing) as started:
        return [one.finish() for one in started]


def test_a_start_replaces_only_the_files_of_the_first_machine(tmp_path):
    files = {"a": "new", "b/c": 5_000_000 * "c", "empty": ""}
    create(tmp_path / "a/out", files)
    create(tmp_path / "b/out", {"a": "old", "own": "1"})
    first, second, _ = copy(tmp_path, "abc", "--share=out", "--share=missing")
    assert files_in(tmp_path / "b/out") == files | {"own": "1"}
    assert files_in(tmp_path / "c/out") == files
    assert len({(tmp_path / name / "out/a").stat().st_mtime_ns for name in "abc"}) == 1
    assert "missing does not exist" in first
    assert re.search(r"copying out, missing \[#+\] 5.0/5.0 MB", second)
    assert "copying" not in copy(tmp_path, "ab", "--share=out")[1]


@pytest.mark.parametrize("path", ["out", "out/latest"])
def test_a_start_copies_links_to_directories(tmp_path, path):
    create(tmp_path, {f"{name}/weights": name for name in ("a/out/2", "a/outside", "b/out/1")})
    links = {"a/out/best": tmp_path / "a/out/2", "a/out/data": "../outside", "a/outside/cycle": "."}
    for link, target in (links | {"a/out/latest": "2", "b/out/latest": "1"}).items():
        (tmp_path / link).symlink_to(target)
    copy(tmp_path, "ab", f"--share={path}")
    out = tmp_path / "b/out"
    expected = {"1": "b/out/1", "latest": "a/out/2"}
    if path == "out":
        expected |= {"2": "a/out/2", "best": "a/out/2", "data": "a/outside"}
        assert os.readlink(out / "best") == os.readlink(out / "latest") == "2"
    assert (out / "latest").is_symlink()
    names = (name for name in os.listdir(out) if not name.startswith("."))
    assert {name: (out / name / "weights").read_text() for name in names} == expected


def test_a_start_fails_if_a_machine_cannot_store_the_files(tmp_path):
    create(tmp_path, {"a/out/model": "1", "b/out": "a file"})
    with machines(tmp_path, "ab", ["--share=out"], do_nothing) as started:
        assert all("--share cannot copy out" in one.finish(1) for one in started)


PARTS = "model", "optimizer"


def save(version, size, pause_s=0):
    """Overwrite two files in place."""
    os.makedirs("out", exist_ok=True)
    for part in PARTS:
        with open(f"out/{part}", "w") as file:
            for text in (f"{version} {part} ", size * "x", " end"):
                print(text, end="", file=file, flush=True)
                time.sleep(pause_s)


def version_in(directory):
    """Return that of a complete checkpoint, or None."""
    paths = [directory / "out" / part for part in PARTS]
    matches = [
        path.exists() and re.fullmatch(r"(\d+) \w+ x* end", path.read_text()) for path in paths
    ]
    versions = {int(match[1]) if match else None for match in matches}
    return versions.pop() if len(versions) == 1 else None


def mirrored_version(directory, *flags):
    """Restore a copy of the mirror, which the machine may be using."""
    copy = directory.with_name("restored")
    shutil.rmtree(copy, ignore_errors=True)
    with contextlib.suppress(OSError):
        shutil.copytree(directory / ".tacit-mirror", copy / ".tacit-mirror")
    copy.mkdir(exist_ok=True)
    subprocess.run([job.PROGRAM, "restore", "out", *flags], cwd=copy, capture_output=True)
    return version_in(copy)


def steps():
    """Train until rank 0 finds the file `stop`, and append to a log in the shared directory."""
    print(
        f"resumed from {version_in(pathlib.Path())} with {dist.get_world_size()} ranks", flush=True
    )
    model = DistributedDataParallel(make_model())
    optimizer = make_optimizer(model)
    os.makedirs("out", exist_ok=True)
    with open("out/train.log", "a") as log:
        for step in itertools.count():
            train(model, optimizer, [step])
            print(step, file=log, flush=True)
            stops = [os.path.exists("stop")]
            dist.broadcast_object_list(stops)
            if stops[0]:
                return
            time.sleep(0.05)
            yield


def save_on_request():
    request = pathlib.Path("save")
    for _ in steps():
        if request.exists():
            version = int(request.read_text())
            request.unlink()
            save(version, 100_000)


def request_save(first, version, *mirrors):
    (first.directory / "request").write_text(str(version))
    (first.directory / "request").rename(first.directory / "save")
    job.wait_until(
        lambda: all(mirrored_version(one.directory) == version for one in mirrors),
        lambda: first.output,
    )


def test_a_machine_becomes_the_first_with_the_printed_command(tmp_path):
    flags = ["--share=out", "--method=local(period=2)", "--min-nodes=3"]
    with machines(tmp_path, "abc", flags, save_on_request) as (first, second, third):
        request_save(first, 1, second)
        request_save(first, 2, second, third)
        assert mirrored_version(second.directory, "--previous") == 1
        assert version_in(second.directory) is None  # the script may be reading that path
        first.kill()
        shutil.rmtree(first.directory)
        command = re.search("start a new job here:\n(.*)", second.finish(1))[1]
        third.finish(1)
    restore, start = (shlex.split(part) for part in command.split("&&"))
    assert "--method 'local(period=2)' --min-nodes 2 --nnodes 2 --share out" in command
    subprocess.run([job.PROGRAM, *restore[1:]], cwd=tmp_path / "b", check=True)
    (tmp_path / "b/stop").touch()
    with machines(tmp_path, "bc", start[2:-1], save_on_request) as started:
        assert all("resumed from 2 with 2 ranks" in one.finish() for one in started)


def test_a_replacement_downloads_the_checkpoint_and_joins_after_the_next_save(tmp_path):
    flags = ["--share=out", "--min-nodes=2", "--max-restarts=1"]
    with machines(tmp_path, "abc", flags, save_on_request) as (first, second, third):
        request_save(first, 1, third)
        third.kill()
        first.wait_for("2 of 3 machines continue")
        with launch.start(tmp_path / "d", [f"--join={first.invitation()}"], save_on_request) as new:
            new.wait_for("it restarts with them after a save")
            job.wait_until(lambda: mirrored_version(new.directory) == 1)
            (first.directory / "out/sample.png").write_text("not a save")
            job.wait_until(
                lambda: (
                    mirrored_version(new.directory)
                    and (tmp_path / "restored/out/sample.png").exists()
                )
            )
            assert mirrored_version(new.directory, "--previous") is None
            assert "restarting" not in first.output
            request_save(first, 2)
            new.wait_for("resumed from 2 with 3 ranks")
            (first.directory / "stop").touch()
            for one in (first, second, new):
                assert re.findall(r"resumed from (\d)", one.finish()) == ["2"]
    for one in first, second:
        assert "to replace the lost machines" in one.output
        assert not re.search("failed:|exited with|is lost, start|has stopped", one.output)


def resume_from_the_newest():
    """Like the Hugging Face Trainer, save to a new directory each time."""
    saves = sorted(pathlib.Path().glob("out/save-*"))
    if saves:
        assert version_in(saves[-1]), "cannot load the checkpoint"
        print(f"loaded {saves[-1].name}", flush=True)
    for _ in steps():
        if not saves and rank() == 0:
            saves = [pathlib.Path("out/save-1")]
            saves[0].mkdir()
            with contextlib.chdir(saves[0]):
                save(1, 100_000)
        if os.path.exists("crash"):
            os.remove("crash")
            os._exit(1)


@pytest.mark.parametrize("is_complete", [False, True])
def test_a_restart_drops_the_last_save_only_if_the_script_cannot_use_it(tmp_path, is_complete):
    flags = ["--share=out", "--max-restarts=2"]
    with machines(tmp_path, "ab", flags, resume_from_the_newest) as (first, second):
        job.wait_until(lambda: list(second.directory.glob(".tacit-mirror/*/latest")))
        later = {f"save-2/out/{part}": f"2 {part} x" + is_complete * " end" for part in PARTS}
        create(first.directory / "out", later)
        (first.directory / "crash").touch()
        expected = f"save-{1 + is_complete}"
        for one in first, second:
            one.wait_for(f"loaded {expected}")
        (first.directory / "stop").touch()
        for one in first, second:
            assert re.findall(r"loaded (\S+)", one.finish()) == [expected]
            place = one.directory / ("out" if is_complete else "out/.tacit-old1")
            assert later.items() <= files_in(place).items()


@pytest.mark.full
def test_under_torchrun_a_machine_says_how_to_use_its_mirror(tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run", *launch.local_job()]
    script = tmp_path / "train.py"
    script.write_text(
        f"import sys; sys.path.append({os.path.dirname(__file__)!r})\n"
        "import launch; launch.call_in_group('share_test.save_on_request', {})"
    )
    words = ["-m", "tacit.run", "--share=out", script]
    variables = {"TACIT_SECRET": 64 * "a", "TACIT_PORT": str(launch.free_port())}
    with (
        launch.Machine(tmp_path / "a", *torchrun, "--node-rank=0", *words, **variables) as first,
        launch.Machine(tmp_path / "b", *torchrun, "--node-rank=1", *words, **variables) as second,
    ):
        request_save(first, 1, second)
        first.kill()
        assert "run `tacit restore out` here" in second.finish(1)


def save_in_the_background():
    """Pause within each file for longer than a checkpoint needs to settle."""
    saver = threading.Thread(target=save, args=(1, 1000, 1.2))
    if rank() == 0:
        saver.start()
    for _ in steps():
        assert not (saver.is_alive() and list(pathlib.Path().glob(".tacit-mirror/*/latest")))


@pytest.mark.full
def test_a_save_in_the_background_is_mirrored_only_once_it_has_ended(tmp_path):
    with machines(tmp_path, "ab", ["--share=out"], save_in_the_background) as (first, second):
        job.wait_until(lambda: mirrored_version(second.directory) == 1, lambda: first.output)
        (first.directory / "stop").touch()
        first.finish()


def save_regularly():
    version = version_in(pathlib.Path()) or 0
    for step, _ in enumerate(steps()):
        if rank() == 0 and step % 45 == 0:
            version += 1
            save(version, 500_000, pause_s=0.15)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(int(os.environ.get("TACIT_TEST_FAULTS", 20)) // 10))
def test_a_machine_keeps_a_checkpoint_through_kills_during_saves_and_copies(tmp_path, seed):
    chance = random.Random(seed)
    kept = {"a": 0, "b": 0}
    for kill in range(10):
        with machines(tmp_path, "ab", ["--share=out", "--mbit=8"], save_regularly) as started:
            while kill % 5 == 0 and (mirrored_version(tmp_path / "b") or 0) <= kept["b"]:
                time.sleep(0.1)
            time.sleep(chance.uniform(0, 7))
            chance.choice(started).kill()
        for name, before in kept.items():
            kept[name] = mirrored_version(tmp_path / name)
            assert kept[name] is not None and kept[name] >= before
        if version_in(tmp_path / "a") is None:
            subprocess.run([job.PROGRAM, "restore", "out"], cwd=tmp_path / "a", check=True)


def fill_the_disk(root):
    """Run within scripts/hosts, which has its own mounts."""
    (root / "b").mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", root / "b"], check=True)
    (root / "b/log").symlink_to(root / "b.log")
    with machines(root, "ab", ["--share=out"], save_on_request) as (first, second):
        request_save(first, 1, second)
        with contextlib.suppress(OSError):
            (root / "b/filler").write_bytes(bytes(2 << 20))
        request_save(first, 2)
        second.wait_for("the checkpoint is not mirrored: .* of free space")
        assert mirrored_version(second.directory) == 1
        (root / "b/filler").unlink()
        job.wait_until(lambda: mirrored_version(second.directory) == 2)
        (first.directory / "stop").touch()
        second.finish()


@pytest.mark.full
def test_a_full_disk_keeps_its_checkpoint_and_does_not_stop_training(tmp_path):
    launch.run_on_hosts(fill_the_disk, tmp_path, "-n1")


def test_a_start_keeps_an_open_log_and_warns_of_an_unused_mirror(tmp_path):
    with machines(tmp_path, "ab", ["--share=out"], save_on_request) as (first, second):
        request_save(first, 1, second)
    for part in PARTS:
        (tmp_path / "a/out" / part).unlink()
    with (tmp_path / "b/out/train.log").open("w") as log:
        print("own", file=log, flush=True)
        assert "but this one's mirror has that of" in copy(tmp_path, "ab", "--share=out")[1]
    assert (tmp_path / "b/out/train.log").read_text() == "own\n"
