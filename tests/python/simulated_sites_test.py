"""Tests the simulator's sites."""

import json
import math
import subprocess

import pytest
from safetensors.torch import load_file

import job

LR, STEPS = 1e-4, 120


def simulate(directory, method, backend, task="mlp", *flags):
    """Return the log and the model."""
    subprocess.check_output(
        [
            job.PROGRAM,
            "run",
            f"--method={method}",
            f"--task={task}",
            f"--steps={STEPS}",
            f"--backend=sim(nodes=3, step_ms=100, gbit_per_s=0.001, {backend})",
            f"--out={directory}",
            "--force",
            *flags,
        ],
        stderr=subprocess.DEVNULL,
    )
    records = [json.loads(line) for line in (directory / "run.jsonl").read_text().splitlines()]
    return records, [
        value
        for tensor in load_file(directory / "model.safetensors").values()
        for value in tensor.flatten().tolist()
    ]


def last(records, key):
    return [record[key] for record in records if record["type"] == "metrics"][-1]


@pytest.mark.parametrize("method", ["auto", "local", "gossip-pga"])
def test_a_slow_site_gets_a_smaller_part_of_the_batch(tmp_path, method):
    def time_of_second_half(speeds):
        flag = f"--log-every={STEPS // 2}"
        records = simulate(tmp_path, method, f"sites={speeds}", "quadratic(dim=10)", flag)[0]
        times = {one["step"]: one["time_s"] for one in records if one["type"] == "metrics"}
        return times[STEPS] - times[STEPS // 2]

    slowdown = time_of_second_half([1, 1, 0.4]) / time_of_second_half([1])
    assert slowdown == pytest.approx(3 / 2.4, rel=0.03)


@pytest.mark.parametrize("method", ["gossip-pga", "gossip-aga", "lupa", "adpsgd", "a2sgd"])
def test_equal_sites_reach_the_model_of_ranks(tmp_path, method):
    assert simulate(tmp_path, method, "sites=[1]")[1] == simulate(tmp_path, method, "sites=[]")[1]


@pytest.mark.parametrize("method", ["gossip-pga", "parallel"])
def test_sites_pay_for_headers_and_control_traffic(tmp_path, method):
    def transfer_s(speeds):
        records, _ = simulate(tmp_path, method, f"sites={speeds}", "quadratic(dim=100000)")
        return last(records, "time_s") - 0.1 * STEPS

    # Three packet headers for two segments add 7%, and the coordinator's control plane 2%.
    assert transfer_s([1]) / transfer_s([]) == pytest.approx(1.09, abs=0.02)


def test_auto_weights_each_sample_equally(tmp_path):
    """With small steps, the model moves toward each site's optimum in proportion to the site's
    speed.
    """

    def moved(speeds):
        return simulate(
            tmp_path,
            "auto",
            f"sites={speeds}",
            "quadratic(dim=1)",
            f"--inner=sgd(lr={LR}, momentum=0)",
        )[1][0]

    equal, without_third, half = moved([1]), moved([1, 1, 1e-6]), moved([1, 1, 0.5])
    assert not math.isclose(equal, without_third, rel_tol=0.2)
    assert half == pytest.approx((equal + without_third) / 2, abs=0.15 * abs(equal - without_third))


@pytest.mark.parametrize("method", ["auto", "local", "gossip-pga"])
def test_sites_learn_through_failures_reproducibly(tmp_path, method):
    backend = "sites=[1, 1, 0.4], failure_prob=0.01, rejoin_prob=0.2, min_ranks=1"
    records, model = simulate(tmp_path / "a", method, backend)
    assert sum("members" in record for record in records) > 3
    assert last(records, "val/loss") < 1.5 * last(
        simulate(tmp_path / "b", method, "sites=[1, 1, 0.4]")[0], "val/loss"
    )
    assert simulate(tmp_path / "c", method, backend)[1] == model


def test_sites_change_their_plan_only_with_a_later_record(tmp_path):
    def first_change(backend):
        records, _ = simulate(tmp_path, "auto", backend, "quadratic(dim=10000)")
        return [record["step"] for record in records if record["type"] == "period"][1]

    two_records = 10  # steps of 100 ms
    assert 0 < first_change("sites=[1]") - first_change("sites=[]") <= two_records


@pytest.mark.parametrize(("gbit_per_s", "recommends"), [(100, True), (0.001, False)])
def test_sites_with_costly_rounds_recommend_ddp_on_a_fast_link(tmp_path, gbit_per_s, recommends):
    backend = f"sim(nodes=3, sites=[1], step_ms=100, gbit_per_s={gbit_per_s}, copy_gb_per_s=0.01)"
    output = subprocess.check_output(
        [
            job.PROGRAM,
            "run",
            "--method=auto",
            "--task=quadratic(dim=100000)",
            "--steps=400",
            f"--backend={backend}",
            f"--out={tmp_path}/run",
        ],
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert ("synchronous training would probably" in output) == recommends
