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


def create(directory, files, age_s=0):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
        if age_s:
            os.utime(directory / name, 2 * (time.time() - age_s,))


def printed_commands(output):
    return re.findall(r"(?m)^  (cd .*)", output)


def run_printed(command):
    """Run a printed command up to any `tacit launch`, and return the flags of that."""
    restore, _, start = command.partition(" && tacit launch ")
    path = f"{os.path.dirname(job.PROGRAM)}:{os.environ['PATH']}"
    subprocess.run(restore, shell=True, check=True, env=os.environ | {"PATH": path})
    return shlex.split(start)[:-1]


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
        return [machine.finish() for machine in started]


def refuse(root, names, flags=("--share=out",)):
    """Expect a conflict, which no restart repeats. Return the commands for the two choices."""
    with machines(root, names, [*flags, "--max-restarts=3"], print_version) as started:
        outputs = [machine.finish(2) for machine in started]
    for output in outputs:
        assert output.count("the job has not started") == 1, output
        assert not re.search("resumed from|restarting|Traceback", output), output
        assert printed_commands(output) == printed_commands(outputs[0])
    return printed_commands(outputs[0])


def test_a_start_moves_older_files_aside_and_keeps_the_machines_own(tmp_path):
    files = {"a": "new", "b/c": 5_000_000 * "c", "empty": "", "train.jsonl": "1"}
    older = {"a": "old", "train.jsonl": "1, and more"}
    create(tmp_path / "a/out", files)
    create(tmp_path / "b/out", older | {"own": "1"}, age_s=100)
    first, second, _ = copy(tmp_path, "abc", "--share=out", "--share=missing")
    assert files_in(tmp_path / "b/out") == files | {"own": "1"}
    assert files_in(tmp_path / "b/.tacit-old1/out") == older
    assert files_in(tmp_path / "c/out") == files
    assert len({(tmp_path / name / "out/a").stat().st_mtime_ns for name in "abc"}) == 1
    assert "missing does not exist" in first
    assert re.search(r"copying out, missing \[#+\] 5.0/5.0 MB", second)
    assert "copying" not in copy(tmp_path, "ab", "--share=out")[1]
    run_printed(*printed_commands(second))
    assert files_in(tmp_path / "b/out") == files | older | {"own": "1"}


@pytest.mark.parametrize("keeps_first", [False, True])
def test_a_newer_file_stops_the_start_until_the_user_chooses(tmp_path, keeps_first):
    copy(tmp_path, "ab", "--share=out")  # an earlier job does not excuse the file
    for name, version in ("a", 1), ("b", 2):
        time.sleep(0.05)
        with contextlib.chdir(tmp_path / name):
            save(version, 10)
    take_over, keep = refuse(tmp_path, "ab")
    assert version_in(tmp_path / "b") == 2
    flags = run_printed(keep if keeps_first else take_over) or ["--share=out"]
    with machines(tmp_path, "ab" if keeps_first else "ba", flags, print_version) as started:
        for machine in started:
            assert f"resumed from {1 if keeps_first else 2}" in machine.finish()
    assert version_in(tmp_path / ("b" if keeps_first else "a") / ".tacit-old1") == 1 + keeps_first


@pytest.mark.parametrize("path", ["out", "out/latest"])
def test_a_start_copies_links_to_directories(tmp_path, path):
    create(tmp_path, {f"{name}/weights": name for name in ("b/out/1", "a/out/2", "a/outside")})
    links = {"a/out/best": tmp_path / "a/out/2", "a/out/data": "../outside", "a/outside/cycle": "."}
    for link, target in ({"b/out/latest": "1", "a/out/latest": "2"} | links).items():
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


def test_a_start_writes_through_a_link_that_all_machines_have(tmp_path):
    create(tmp_path, {"a/run/model": "1", "b/run/own": "2"})
    for name in "ab":
        (tmp_path / name / "out").symlink_to("run")
    copy(tmp_path, "ab", "--share=out")
    assert sorted(os.listdir(tmp_path / "b/out")) == ["model", "own"]


def test_a_start_fails_if_a_machine_cannot_store_the_files(tmp_path):
    create(tmp_path, {"a/out/model": "1", "b/out": "a file"})
    with machines(tmp_path, "ab", ["--share=out"], do_nothing) as started:
        assert all("--share cannot copy out" in machine.finish(1) for machine in started)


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


def print_version():
    version = version_in(pathlib.Path())
    print(f"resumed from {version} with {dist.get_world_size()} ranks", flush=True)


def steps():
    """Train until rank 0 finds the file `stop`, and append to a log in the shared directory."""
    print_version()
    model = DistributedDataParallel(make_model())
    optimizer = make_optimizer(model)
    os.makedirs("out", exist_ok=True)
    with open("out/train.log", "a") as log:
        for step in itertools.count():
            train(model, optimizer, [step])
            print(rank(), step, file=log, flush=True)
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
        lambda: all(mirrored_version(machine.directory) == version for machine in mirrors),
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
    assert "--method 'local(period=2)' --min-nodes 2 --nnodes 2 --share out" in command
    flags = run_printed(command)
    (tmp_path / "b/stop").touch()
    with machines(tmp_path, "bc", flags, save_on_request) as started:
        assert all("resumed from 2 with 2 ranks" in machine.finish() for machine in started)


@pytest.mark.parametrize("lost", ["a", "a/out"])
@pytest.mark.parametrize("keeps_first", [False, True])
def test_a_lost_checkpoint_stops_the_start_until_the_user_chooses(tmp_path, lost, keeps_first):
    with machines(tmp_path, "ab", ["--share=out"], save_on_request) as (first, second):
        request_save(first, 1, second)
    shutil.rmtree(tmp_path / lost)
    create(tmp_path / "a/out", {"config.json": "newer, but not a save"})
    restore, keep = refuse(tmp_path, "ab")
    takeover_flags = run_printed(keep if keeps_first else restore)
    names = "ba" if takeover_flags else "ab"
    with machines(tmp_path, names, takeover_flags or ["--share=out"], print_version) as started:
        for machine in started:
            assert f"resumed from {None if keeps_first else 1}" in machine.finish()
    if keeps_first and lost == "a":
        assert mirrored_version(tmp_path / "b", "--previous") == 1


@pytest.mark.parametrize("keeps_first", [False, True])
@pytest.mark.parametrize("lost", ["a", "a/out"])
def test_another_list_of_paths_does_not_hide_a_lost_checkpoint(tmp_path, lost, keeps_first):
    with machines(tmp_path, "ab", ["--share=out"], save_on_request) as (first, second):
        request_save(first, 1, second)
    flags = ["--share=data", "--share=out"]
    shutil.rmtree(tmp_path / lost)
    restore, keep = refuse(tmp_path, "ab", flags)
    takeover_flags = run_printed(keep if keeps_first else restore)
    names = "ba" if takeover_flags else "ab"
    with machines(tmp_path, names, takeover_flags or flags, print_version) as started:
        for machine in started:
            assert f"resumed from {None if keeps_first else 1}" in machine.finish()
    copy(tmp_path, names, *flags)  # the choice lasts


def test_a_replacement_with_a_conflict_stops_alone(tmp_path):
    with machines(tmp_path, "ab", ["--share=out"], save_on_request) as (first, second):
        request_save(first, 9, second)
    with machines(tmp_path, "cd", ["--share=out"], save_on_request) as (first, second):
        request_save(first, 1, second)
        create(tmp_path / "e/out", {"model": "newer"})
        for name in "be":
            with launch.start(tmp_path / name, [f"--join={first.invitation()}"], do_nothing) as new:
                assert "this machine cannot join the running job" in new.finish(2)
        (first.directory / "stop").touch()
        first.finish()
    assert mirrored_version(tmp_path / "b") == 9


@pytest.mark.parametrize("loss", ["one file", "all but the data", "the last save"])
def test_newer_files_do_not_hide_a_lost_checkpoint(tmp_path, loss):
    data = {"data": 1_000_000 * "d"}
    with machines(tmp_path, "ab", ["--share=out"], save_on_request) as (first, second):
        create(tmp_path / "a/out", data)
        request_save(first, 1, second)
        shutil.copytree(tmp_path / "a", tmp_path / "backup")
        request_save(first, 2, second)
    copy(tmp_path, "ab", "--share=out")
    create(tmp_path / "b/out", {"shard-1": 1_000_000 * "s"})
    if loss == "one file":
        (tmp_path / "a/out/model").unlink()
    else:
        shutil.rmtree(tmp_path / "a")
        if loss == "the last save":
            (tmp_path / "backup").rename(tmp_path / "a")
        else:
            create(tmp_path / "a/out", data)
    for part in PARTS:
        (tmp_path / "b/out" / part).unlink()
    takeover_flags = run_printed(refuse(tmp_path, "ab")[0])
    assert version_in(tmp_path / ("b" if takeover_flags else "a")) == 2


def test_a_new_job_does_not_mirror_a_save_that_may_be_torn(tmp_path):
    with machines(tmp_path, "ab", ["--share=out"], save_on_request) as (first, second):
        request_save(first, 1, second)
    create(tmp_path / "a/out", {"model": "2 model " + 90_000 * "x"})
    with machines(tmp_path, "ab", ["--share=out"], save_on_request) as (first, second):
        first.wait_for("have changed since the complete checkpoint")
        second.wait_for("resumed from None")
        create(tmp_path / "a/out", {"sample.png": "not a save"})
        time.sleep(4)  # twice as long as a checkpoint needs to settle
        request_save(first, 3, second)
    assert mirrored_version(tmp_path / "b", "--previous") == 1


def save_at_the_end():
    save_on_request()
    if rank() == 0:
        save(2, 100_000)


def test_the_last_save_of_a_finished_job_is_not_reported_as_interrupted(tmp_path):
    with machines(tmp_path, "ab", ["--share=out"], save_at_the_end) as (first, second):
        request_save(first, 1, second)
        (first.directory / "stop").touch()
        for machine in (first, second):
            machine.finish()
    assert "have changed since" not in "".join(copy(tmp_path, "ab", "--share=out"))
    create(tmp_path / "a/out", {"model": "3 model " + 190_000 * "x"})
    assert "have changed since" in "".join(copy(tmp_path, "ab", "--share=out"))


def save_on_each_machine():
    """Save a copy that differs from the first machine's, and is newer."""
    version = version_in(pathlib.Path()) or 0
    for _ in steps():
        time.sleep(0.1 * rank())
        save(version + 1, 100_000 + rank())
        dist.barrier()
        if version == 0:
            os._exit(1)
        return


def test_a_restart_needs_no_intervention_if_each_machine_saves_and_logs(tmp_path):
    for versions in ["None", "1"], ["2"]:
        flags = ["--share=out", "--max-restarts=1"]
        with machines(tmp_path, "ab", flags, save_on_each_machine) as started:
            for machine in started:
                assert re.findall(r"resumed from (\w+)", machine.finish()) == versions
    assert [version_in(tmp_path / f"b/.tacit-old{number}") for number in (1, 2)] == [1, 2]


def test_keeping_the_first_machines_files_moves_own_copies_of_a_deleted_checkpoint(tmp_path):
    with machines(tmp_path, "ab", ["--share=out"], save_on_request) as (first, second):
        request_save(first, 1, second)
        request_save(second, 1)
        job.wait_until(lambda: version_in(second.directory))
    create(tmp_path, {"a/out/config": "", "b/out/own": "", "b/out/step-2/rank-1": ""})
    for part in PARTS:
        (tmp_path / "a/out" / part).unlink()
    run_printed(refuse(tmp_path, "ab")[1])
    copy(tmp_path, "ab", "--share=out")
    assert sorted(os.listdir(tmp_path / "b/out")) == ["config", "own", "train.log"]
    assert version_in(tmp_path / "b/.tacit-old1") == 1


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
            for machine in (first, second, new):
                assert re.findall(r"resumed from (\d)", machine.finish()) == ["2"]
    for machine in first, second:
        assert "to replace the lost machines" in machine.output
        assert not re.search("failed:|exited with|a new job here|has stopped", machine.output)


def resume_from_the_newest():
    """Like the Hugging Face Trainer, save to a new directory each time, with a file per rank."""
    saves = sorted(pathlib.Path().glob("out/save-*"))
    if saves:
        assert version_in(saves[-1]), "cannot load the checkpoint"
        assert (saves[-1] / f"rank-{rank()}").exists()
        print(f"loaded {saves[-1].name}", flush=True)
    for _ in steps():
        if not saves:
            saves = [pathlib.Path("out/save-1")]
            create(saves[0], {f"rank-{rank()}": "random state"})
            dist.barrier()
            with contextlib.chdir(saves[0]):
                if rank() == 0:
                    save(1, 100_000)
        if os.path.exists("crash"):
            os.remove("crash")
            os._exit(1)


@pytest.mark.parametrize("is_complete", [False, True])
def test_a_restart_keeps_the_last_save_and_prints_how_to_return(tmp_path, is_complete):
    later = {f"save-2/out/{part}": f"2 {part} x" + is_complete * " end" for part in PARTS}
    flags = ["--share=out", "--max-restarts=2"]
    with machines(tmp_path, "ab", flags, resume_from_the_newest) as started:
        job.wait_until(lambda: list(tmp_path.glob("b/.tacit-mirror/*/latest")))
        create(tmp_path / "b/out", {"save-2/rank-1": ""})
        create(tmp_path / "a/out", later | {"save-2/rank-0": ""})
        (tmp_path / "a/crash").touch()
        started[0].wait_for("have changed since the complete checkpoint")
        (tmp_path / "a/stop").touch()
        outputs = [machine.finish(0 if is_complete else 1) for machine in started]
    for name in "ab":
        assert later.items() <= files_in(tmp_path / name / "out").items()
    if not is_complete:
        for output in outputs:
            commands = [line for line in printed_commands(output) if "--from" not in line]
            run_printed(commands[-1])
        with machines(tmp_path, "ab", flags, resume_from_the_newest) as started:
            outputs = [machine.finish() for machine in started]
    for output in outputs:
        assert re.findall(r"loaded (\S+)", output) == [f"save-{1 + is_complete}"]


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
    shutil.rmtree(tmp_path / "a")
    with (
        launch.Machine(tmp_path / "a", *torchrun, "--node-rank=0", *words, **variables) as first,
        launch.Machine(tmp_path / "b", *torchrun, "--node-rank=1", *words, **variables) as second,
    ):
        for machine in first, second:
            assert "tacit restore out --keep" in machine.finish(1)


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


def test_a_start_keeps_an_open_log(tmp_path):
    create(tmp_path, {"a/out/output.txt": "first", "b/out/output.txt": ""})
    with (tmp_path / "b/out/output.txt").open("w") as log:
        print("own", file=log, flush=True)
        assert "a process is writing to it" in copy(tmp_path, "ab", "--share=out")[1]
    assert (tmp_path / "b/out/output.txt").read_text() == "own\n"


def test_a_start_refuses_the_mirror_of_another_user(tmp_path):
    copy(tmp_path, "ab", "--share=out")
    (mirror,) = tmp_path.glob("b/.tacit-mirror/*")
    assert mirror.stat().st_mode & 0o777 == 0o700
    mirror.symlink_to(mirror.rename(tmp_path / "planted"))
    with machines(tmp_path, "ab", ["--share=out"], do_nothing) as (_, second):
        assert "is a link, or belongs to another user" in second.finish(1)
