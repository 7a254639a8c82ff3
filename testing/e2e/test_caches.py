"""What a node says about each engine's cache: its blocks by tier, its age at eviction, and its past removals."""

import json
import re
import time
from collections import Counter
from itertools import count

from rig import KVINDEX, processes, web
from rig.node import Node

BLOCK_SIZE = 4


class PushingEngine:
    """Publishes prompts of 40 blocks. A block's hash is also the id of its tokens."""

    def __init__(self, node, worker_id):
        self.node = node
        self.worker_id = worker_id
        self.batches = count()
        self.starts = count(77_000_000, 40)
        node.change("/v1/workers", {"worker_id": worker_id, "model": "m"})

    def publish(self, event):
        batch = {"generation": 1, "seq": next(self.batches), "events": [event]}
        self.node.call("/v1/publish", batch | {"worker_id": self.worker_id})

    def store(self, medium):
        start = next(self.starts)
        hashes = list(range(start, start + 40))
        tokens = [block for block in hashes for _ in range(BLOCK_SIZE)]
        stored = {"type": "stored", "block_hashes": hashes, "token_ids": tokens}
        self.publish(stored | {"block_size": BLOCK_SIZE, "medium": medium})
        return hashes

    def remove(self, hashes, medium):
        self.publish({"type": "removed", "block_hashes": hashes, "medium": medium})


def series(node, name):
    """Returns the values above 0 of a metric, by worker and tier."""
    pattern = rf'^kvindex_{name}{{.*tier="(\w+)",worker="(\w+)".*}} (\S+)$'
    found = re.findall(pattern, web.call(node.address, "/metrics"), re.M)
    return {
        (worker, tier): float(value) for tier, worker, value in found if float(value)
    }


def test_the_metrics_of_blocks_equal_the_dump_after_a_restart_and_a_clear(folder):
    data = folder / "data"
    node = Node("--data-dir", data)
    first, second = PushingEngine(node, "a"), PushingEngine(node, "b")
    first.remove(first.store("GPU")[10:], "GPU")
    first.store("CPU")
    second.store("GPU")

    def assert_metrics_equal_dump(expected):
        blocks = series(node, "cache_blocks")
        tokens = series(node, "cache_tokens")
        node.process.terminate()
        node.process.wait()
        dump = processes.run(KVINDEX, "dump", "--data-dir", data, "-o", "json").stdout
        rows = [json.loads(line) for line in dump.splitlines()[:-1]]
        assert Counter((row["worker_id"], row["tier"]) for row in rows) == expected
        assert blocks == expected
        assert tokens == {key: BLOCK_SIZE * expected[key] for key in expected}
        node.start()

    of_first = {("a", "device"): 10, ("a", "host"): 40}
    assert_metrics_equal_dump(of_first | {("b", "device"): 40})
    assert_metrics_equal_dump(of_first | {("b", "device"): 40})
    node.command("clear", "b")
    assert_metrics_equal_dump(of_first)


def test_each_tier_has_its_age_and_the_metrics_have_no_token(node):
    engine = PushingEngine(node, "a")
    began = time.monotonic()
    on_host = engine.store("CPU")
    time.sleep(1)
    on_device = engine.store("GPU")
    time.sleep(1)
    assert series(node, "cache_eviction_age_seconds") == {}
    engine.remove(on_device, "GPU")
    engine.remove(on_host, "CPU")

    ages = series(node, "cache_eviction_age_seconds")
    assert 1 <= ages["a", "device"] < ages["a", "host"] <= time.monotonic() - began
    assert ages["a", "host"] >= 2
    histogram = r'^kvindex_eviction_age_seconds_count{.*tier="(\w+)"} [1-9]'
    tiers = re.findall(histogram, web.call(node.address, "/metrics"), re.M)
    assert sorted(tiers) == ["device", "host"]
    assert re.search(r"\d s, host \d+ s", node.command("workers").stdout)
    hits = " ".join(node.command("hits").stdout.split())
    assert re.search(r"\d s on the device tier, and \d+ s on the host tier", hits)
    assert not re.search(r"\b77000\d{3}\b", web.call(node.address, "/metrics"))

    node.command("unregister", "a")
    assert "eviction_age_seconds_count" not in web.call(node.address, "/metrics")


def test_explain_says_how_far_back_it_knows():
    # The journal of this node has 44,000 blocks in each shard.
    node = Node("--max-index", "16MiB")
    engine = PushingEngine(node, "a")

    def explain(hashes):
        tokens = ",".join(str(block) for block in hashes for _ in range(BLOCK_SIZE))
        return " ".join(node.command("explain", "--tokens", tokens).stdout.split())

    first = engine.store("GPU")
    engine.remove(first, "GPU")
    assert "remembers all removals" in explain(first)
    for _ in range(1500):
        last = engine.store("GPU")
        engine.remove(last, "GPU")
    assert "removed from device" in explain(last)
    assert "removed from device" not in explain(first)
    assert "remembers the removals of the last" in explain(engine.store("GPU"))
