"""A joiner receives only the tensors that it lacks, and can copy a source's offer in advance."""

from __future__ import annotations

import logging
import os
import threading
import time
import urllib.error
import urllib.request
from dataclasses import dataclass

import pytest
import torch

from tests.emulator.control import emulated, host_syncs
from transport import SourceError
from transport.joiner import paced, present
from transport.joiner.link import Link
from transport.source import publication, routes
from transport.state import destination, staging, sums

KB = 1 << 10


def noise(nbytes):
    return torch.randint(0, 256, (nbytes,), dtype=torch.uint8)


def adapted():
    """Return a state in which small trained tensors lie between frozen ones, and a stale copy."""
    sizes = {"adapter": 20 * KB, "base": 150 * KB, "norm": 2 * KB}
    state = {f"{layer}.{kind}": noise(size) for layer in range(20) for kind, size in sizes.items()}
    return state, {name: tensor + ("adapter" in name) for name, tensor in state.items()}


@pytest.mark.parametrize("same_host", [False, True])
def test_only_the_trained_tensors_between_frozen_ones_are_sent(make_transport, assert_same, same_host):
    state, into = adapted()
    del state["0.norm"], into["0.norm"]
    state["new"] = {"moment": noise(KB)}
    source, seen = make_transport(same_host=same_host), []
    source.publish("v", state)
    joiner = make_transport(same_host=same_host)
    got = joiner.fetch([source.address], "v", into, deadline_s=30, reuse=True, progress=seen.append)
    assert_same(got, state)
    assert got["3.base"] is into["3.base"]
    assert seen[-1].sources[0].bytes_received == 401 * KB == seen[-1].bytes_total - seen[-1].bytes_kept


@pytest.mark.parametrize("at", [0, 70 * KB, 150 * KB - 1])
def test_one_differing_byte_is_found(make_transport, assert_same, monkeypatch, at):
    monkeypatch.setattr(publication, "ANSWER_S", 0.0)  # each answer has one checksum
    state = {name: noise(150 * KB) for name in "abc"}
    into = {name: tensor.clone() for name, tensor in state.items()}
    into["b"][at] += 1
    source, seen = make_transport(chunk_bytes=50 * KB), []
    source.publish("v", state)
    make_transport().fetch([source.address], "v", into, deadline_s=30, reuse=True, progress=seen.append)
    assert_same(into, state)
    assert seen[-1].bytes_kept == 400 * KB


@pytest.mark.parametrize("is_released", [False, True], ids=["on the device", "with a source that lacks sums"])
def test_tensors_on_a_device_are_compared_too(make_transport, assert_same, monkeypatch, is_released):
    if is_released:
        monkeypatch.delitem(routes._ROUTES, "sums")
    for module in (staging, destination, present):
        monkeypatch.setattr(module, "on_device", lambda memory: True)
    state, into = adapted()
    source, seen = make_transport(chunk_bytes=64 * KB), []
    source.publish("v", state)
    make_transport().fetch([source.address], "v", into, deadline_s=30, reuse=True, progress=seen.append)
    assert_same(into, state)
    assert seen[-1].sources[0].bytes_received == 400 * KB


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_sums_notice_moved_and_flipped_bytes_and_are_equal_on_all_devices(monkeypatch, device):
    """Plain sums miss a swap, and sums of 8-byte words miss an even number of flipped signs."""
    monkeypatch.setattr(sums, "WINDOW", KB)
    data = noise(4 * KB + 3)
    changed = [data.clone() for _ in range(4)]
    changed[0][:8] = data[:8].roll(4)
    changed[1][: 2 * KB] = data[: 2 * KB].roll(KB)
    changed[2][[7, 15]] ^= 128
    changed[3][-1] ^= 1
    shifted = torch.cat([noise(1), data]).to(device)[1:]
    found = sums.device_sums([shifted, *(tensor.to(device) for tensor in changed), data[:20].to(device)])
    assert len(set(found)) == 6
    assert [found[0], found[-1]] == [*sums.device_sums([data]), *sums.device_sums([data[:20]])]


@pytest.mark.gpu
@emulated
def test_equal_gpu_tensors_are_compared_without_a_copy_to_the_host(make_transport):
    state = {str(number): noise(150 * KB).cuda() for number in range(40)}
    into = {name: tensor.clone() for name, tensor in state.items()}
    into["7"][100 * KB] += 1
    source, joiner, seen = make_transport(), make_transport(), []
    source.publish("v", {**state, "ballast": torch.zeros(17 << 20, dtype=torch.uint8)})
    before = host_syncs()
    joiner.fetch([source.address], "v", into, deadline_s=60, reuse=True, progress=seen.append)
    assert host_syncs() - before < 10
    assert seen[-1].bytes_kept == 39 * 150 * KB
    assert torch.equal(into["7"], state["7"])


@pytest.mark.gpu
@emulated
@pytest.mark.parametrize("reuse", [False, True])
def test_many_small_gpu_tensors_are_copied_with_a_few_waits(make_transport, assert_same, reuse):
    """Adam keeps its counters on the host, between the moments."""
    frozen = torch.rand(99 * KB)
    state, into = (
        {"frozen": frozen.cuda(), "adam": [(torch.rand(KB).cuda(), torch.rand(())) for _ in range(100)]}
        for _ in range(2)
    )
    source, joiner, seen = make_transport(), make_transport(), []
    source.publish("v", state)
    before = host_syncs()
    joiner.fetch([source.address], "v", into, deadline_s=60, reuse=reuse, progress=seen.append)
    assert host_syncs() - before < 12
    assert seen[-1].bytes_kept == reuse * frozen.nbytes
    assert_same(into, state)


def test_several_threads_find_the_same_differences_as_one(make_transport, assert_same, monkeypatch):
    monkeypatch.setattr(present, "BYTES_PER_THREAD", 1)
    monkeypatch.setattr(present.os, "sched_getaffinity", lambda _: range(4))
    state, into = adapted()
    source, seen = make_transport(), []
    source.publish("v", state)
    make_transport().fetch([source.address], "v", into, deadline_s=30, reuse=True, progress=seen.append)
    assert_same(into, state)
    assert seen[-1].sources[0].bytes_received == 400 * KB


def test_resharding_fetches_only_the_slices_that_differ(make_transport, assert_same):
    state, into = adapted()
    for name in ("frozen", "trained"):
        state[name], into[name] = (noise(9 * KB * KB).view(KB, -1).t() for _ in range(2))
    into["frozen"], into["trained"] = state["frozen"].contiguous(), into["trained"].contiguous()
    into["5.base"][-1] += 1
    source, seen = make_transport(), []
    source.publish("v", state)
    make_transport().fetch_shards(
        [[source.address]], "v", into, deadline_s=30, reuse=True, progress=seen.append
    )
    assert_same(into, state)
    assert sum(each.bytes_received for each in seen[-1].sources) == (400 + 150 + 9 * KB) * KB


def test_another_source_sends_the_checksums_if_the_first_fails(make_transport, make_proxy, assert_same):
    state, into = adapted()
    sources = [make_transport(), make_transport()]
    for source in sources:
        source.publish("v", state)
    only_manifest = make_proxy(sources[0].address, lambda _, at, data: None if b"octet" in data else data)
    addresses, seen = [only_manifest.address, sources[1].address], []
    make_transport().fetch(addresses, "v", into, deadline_s=30, reuse=True, progress=seen.append)
    assert_same(into, state)
    assert seen[-1].bytes_total - seen[-1].bytes_kept == 400 * KB


@pytest.mark.parametrize("alike", [True, False], ids=["the same tensors", "different tensors"])
def test_joiners_that_lack_a_part_can_fetch_together(make_transport, assert_same, alike):
    state, stale = adapted()
    intos = [{name: tensor.clone() for name, tensor in stale.items()} for _ in range(2)]
    intos[1]["7.base"] += not alike
    source, joiners = make_transport(chunk_bytes=16 * KB), [make_transport(), make_transport()]
    source.publish("v", state)
    options = {"deadline_s": 30, "reuse": True, "joiners": [joiner.address for joiner in joiners]}
    threads = [
        threading.Thread(target=joiner.fetch, args=([source.address], "v", into), kwargs=options)
        for joiner, into in zip(joiners, intos, strict=True)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for into in intos:
        assert_same(into, state)


@pytest.mark.parametrize(
    "route", ["pieces?of=AAAA", "probes?of=!", "pieces?of=gA==&first=x", "data?part=AAAA", "rows?part=gA=="]
)
def test_a_malformed_choice_of_pieces_is_refused(make_transport, route):
    source = make_transport()
    source.publish("v", noise(KB))
    headers = {"Authorization": "Bearer secret", "x-fetch": "1"}
    with pytest.raises(urllib.error.HTTPError) as refusal:
        urllib.request.urlopen(urllib.request.Request(f"{source.address}/v1/v/{route}", headers=headers))
    with refusal.value:
        assert refusal.value.code == 400


@dataclass
class Offered:
    tensor: torch.Tensor

    @property
    def nbytes(self):
        return self.tensor.nbytes

    def read(self, low, high):
        yield self.tensor[low:high].clone().numpy().data


def test_an_offer_is_copied_into_the_tensors_of_the_same_name_and_size(make_transport):
    offered = {name: noise(100 * KB) for name in ("equal", "stale", "longer", "absent")}
    into = {"equal": offered["equal"].clone(), "stale": noise(100 * KB), "longer": noise(101 * KB)}
    longer, source, joiner = into["longer"].clone(), make_transport(), make_transport()
    assert joiner.fetch_offer(source.address, into, deadline_s=30)[1] == []
    source.offer({name: Offered(tensor) for name, tensor in offered.items()})
    source.publish("v", {})
    source.withdraw()
    writes, seen = [], []
    options = {"deadline_s": 30, "before_write": lambda: writes.append(1), "progress": seen.append}
    name, copied = joiner.fetch_offer(source.address, into, **options)
    assert (copied, writes) == (["equal", "stale"], [1])
    assert torch.equal(into["stale"], offered["stale"])
    assert torch.equal(into["longer"], longer)
    assert (seen[-1].bytes_total, seen[-1].bytes_kept) == (200 * KB, 100 * KB)
    assert joiner.fetch_offer(source.address, into, **options) == (name, copied)
    assert joiner.fetch_offer(source.address, into, unless=name, **options) == (name, [])
    assert writes == [1]


def test_an_offered_tensor_that_keeps_changing_fails_the_copy_without_a_warning(make_transport, caplog):
    class Changing(Offered):
        def read(self, low, high):
            return iter([memoryview(os.urandom(high - low))])

    source = make_transport()
    source.offer({"a": Changing(noise(100 * KB))})
    with caplog.at_level(logging.INFO), pytest.raises(SourceError, match="wrong checksum"):
        make_transport().fetch_offer(source.address, {"a": noise(100 * KB)}, deadline_s=30)
    assert {record.levelname for record in caplog.records} == {"INFO"}


def test_an_offer_from_another_host_arrives_whole_in_short_requests(make_transport, monkeypatch):
    """A long request would fill the link's queue, and the source's all-reduces would wait behind it."""
    asked = []

    class Recorded(Offered):
        def read(self, low, high):
            asked.append(high - low)
            return super().read(low, high)

    monkeypatch.setattr(Link, "is_local", False)
    monkeypatch.setattr(paced, "next_burst", lambda nbytes, *_: nbytes + 1001)
    source, joiner = make_transport(chunk_bytes=256 * KB), make_transport()
    offered = {"a": noise(700 * KB), "b": noise(300 * KB + 1)}
    source.offer({name: Recorded(tensor) for name, tensor in offered.items()})
    into = {name: torch.zeros_like(tensor) for name, tensor in offered.items()}
    joiner.fetch_offer(source.address, into, deadline_s=30)
    assert all(torch.equal(into[name], offered[name]) for name in offered)
    assert any(paced.MIN_BURST < nbytes < 2 * paced.MIN_BURST for nbytes in asked)


def test_a_source_that_waits_before_each_body_does_not_look_like_a_slow_network(make_transport, monkeypatch):
    """The source sends its header, and only then waits for its GPU or for the GIL."""
    asked = []

    class Delayed(Offered):
        def read(self, low, high):
            asked.append(high - low)
            time.sleep(0.02)
            return super().read(low, high)

    monkeypatch.setattr(Link, "is_local", False)
    source, offered = make_transport(), noise(4000 * KB)
    source.offer({"a": Delayed(offered)})
    make_transport().fetch_offer(source.address, {"a": torch.zeros_like(offered)}, deadline_s=30)
    assert len(asked) < len(offered) / paced.MIN_BURST / 2


@pytest.mark.parametrize(("rate", "round_trip_s"), [(125e6, 2e-4), (3e9, 1e-4), (125e6, 0.03)])
def test_bursts_keep_most_of_the_bandwidth_and_a_short_queue(rate, round_trip_s):
    nbytes = paced.MIN_BURST
    for _ in range(12):
        nbytes = paced.next_burst(nbytes, nbytes / rate, round_trip_s)
    assert 2.9 * round_trip_s < nbytes / rate < max(0.004, 4 * round_trip_s)


def test_a_silent_source_ends_the_copy_of_an_offer_before_the_deadline(make_transport, make_proxy):
    source = make_transport()
    source.offer({"a": Offered(noise(1000 * KB))})
    proxy = make_proxy(source.address, lambda proxy, at, data: data if at < 100 * KB else b"")
    with pytest.raises(SourceError, match="silent"):
        make_transport(stall_s=0.2).fetch_offer(proxy.address, {"a": noise(1000 * KB)}, deadline_s=600)
