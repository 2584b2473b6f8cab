"""Sites repair a bit that has flipped in one copy of the shared model."""

import random

import pytest
import torch
import torch.distributed as dist

import tacit.torch
from tacit.torch._replica import _checksums


def train_with_fault(directory, steps_after_faults, is_faulty=False, **options):
    """Flip the lowest bit of the last bias, which training does not change, on the last rank.

    Return any error, the last call, and what can be saved afterwards.
    """

    def train(steps):
        for _ in range(steps):
            model.weight.grad = torch.ones_like(model.weight)
            optimizer.step()

    if is_faulty:
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.Linear(1000, 100)
    intact_bits = int(model.bias.view(torch.int32)[-1])
    optimizer = torch.optim.SGD(model.parameters(), 1e-5)
    method = tacit.Recipe("auto", schedule="every(1)")
    site = tacit.torch.Site(model, optimizer, method, batch_size=1, min_sites=3, **options)
    train(40)
    message = ""
    call = "step"
    try:
        for steps in steps_after_faults:
            if is_faulty and dist.get_rank() == 1:
                site._driver.model._state._shared.view(torch.int32)[-1] ^= 1
            train(steps)
        call = "end"
        site.end()
    except tacit.Error as error:
        message = str(error)
    with site.shared_model():
        return {
            "error": message,
            "call": call,
            "samples": site.state_dict()["samples"],
            "flipped_bits": int(model.bias.view(torch.int32)[-1]) ^ intact_bits,
        }


def run_job(cluster, steps):
    """Return the results of site a, both ranks of the faulty site b, and site c."""
    options = {"program": "site_divergence_test.train_with_fault", "steps_after_faults": steps}
    sites = [
        cluster.add("a", **options),
        cluster.add("b", ranks=2, is_faulty=True, **options),
        cluster.add("c", **options),
    ]
    results = [result for site in sites for result in site.result(180) or [None]]
    assert all(results), cluster.describe()
    for site in sites:
        assert site.output.count("differ in tensor bias: site a, site c versus site b") == 1
    return results


def test_a_flipped_bit_is_repaired_at_the_end(cluster):
    for result in run_job(cluster, [0]):
        assert not result["error"]
        assert result["flipped_bits"] == 0


def test_a_second_flipped_bit_fails_all_sites_which_can_still_save(cluster):
    results = run_job(cluster, [200, 200])
    for result in results:
        assert "differ again in tensor bias: site a, site c versus site b" in result["error"]
        assert result["call"] == "step"
        assert result["samples"] > 0
    assert [result["flipped_bits"] for result in results] == [0, 1, 1, 0]


@pytest.mark.parametrize("first", [0, 7_000_000_000])
@pytest.mark.parametrize("chunk_size", [1, 999, 1000, 7000, 10**6])
@pytest.mark.parametrize("code", ["_host_checksums", "_device_checksums"])
def test_the_checksums_follow_their_definition(first, chunk_size, code, monkeypatch):
    monkeypatch.setattr(_checksums, "_host_checksums", getattr(_checksums, code))
    monkeypatch.setattr(_checksums, "_DEVICE_PIECE", 3000)
    starts = range(first, first + 20_000, chunk_size)
    owned = range(first + 2000, first + 18_500)
    bits = random.Random(0).choices(range(-(2**31), 2**31), k=len(owned))
    expected = len(starts) * [0]
    for index, word in zip(owned, bits):
        expected[(index - first) // chunk_size] += (2 * index + 1) * word

    sums = torch.zeros(len(starts), dtype=torch.int64)
    values = torch.tensor(bits, dtype=torch.int32).view(torch.float32)
    _checksums.add_model_checksums(sums, starts, owned, values)
    assert [one % 2**64 for one in sums.tolist()] == [one % 2**64 for one in expected]
