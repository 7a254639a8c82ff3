"""Real SGLang serves snapshots of its cache. An index that starts late, or loses batches, equals the engine again."""

import json
import random
import time

import pytest

from rig import processes, tools
from rig.embedder import Embedder
from rig.engines import BLOCK_SIZE, MAX_RANKS, MODEL, Sglang
from rig.node import Node, start_cluster
from rig.processes import ports, until
from rig.requests import completion
from rig.truth import LossyRelay, Observer, cached_tokens

pytestmark = pytest.mark.needs(tools.SGLANG, tools.MODEL_FILES)

# Stands for the default of 10,000 batches, which a busy engine fills in minutes.
REPLAY_BATCHES = 3
PROMPT_TOKENS = 16 * BLOCK_SIZE

dice = random.Random(1)


def tokens(length):
    return dice.choices(range(1000, 40_000), k=length)


@pytest.fixture(scope="module")
def engine(module_scope):
    with processes.within(module_scope):
        port, *_ = (next(ports) for _ in range(MAX_RANKS))
        events = {
            "buffer_steps": REPLAY_BATCHES,
            "snapshot_endpoint": f"tcp://*:{port}",
        }
        engine = Sglang("--dp-size", MAX_RANKS, ranks=MAX_RANKS, events=events)
        engine.snapshot_port = port
        return engine.wait_until_ready()


def serve(engine, prompt, rank):
    """Returns the cached tokens."""
    request = completion(prompt, max_tokens=1)
    return cached_tokens(Observer(engine, None).send(*request, rank))


def fill(engine):
    """Serves more prompts than a replay returns. Returns pairs of a rank and a prompt that it has cached."""
    system = tokens(PROMPT_TOKENS // 2)
    cached = []
    for number in range(4 * REPLAY_BATCHES * engine.ranks):
        rank = number % engine.ranks
        prompt = system + tokens(PROMPT_TOKENS // 2 + 1)
        serve(engine, prompt, rank)
        cached.append((rank, prompt))
    for rank, prompt in cached:
        assert serve(engine, prompt, rank) == PROMPT_TOKENS
    return cached


def is_live(node):
    streams = [stream for worker in node.workers() for stream in worker["streams"]]
    return {stream["trust"]["state"] for stream in streams} == {"live"}


def assert_equals_engine(node, cached):
    for rank, prompt in cached:
        rows = node.match(MODEL, prompt, skip_hits=True)
        matched = {row["dp_rank"]: row["matched_tokens"] for row in rows}
        assert matched.pop(rank) == PROMPT_TOKENS
        assert set(matched.values()) <= {PROMPT_TOKENS // 2}


def test_a_late_node_finds_the_port_and_equals_the_engine(engine, record):
    cached = fill(engine)
    node = Node()
    engine.register(node)
    began = time.monotonic()
    until("all ranks are live", lambda: is_live(node))
    record(f"live after {time.monotonic() - began:.2f} s")
    assert_equals_engine(node, cached)
    assert "snapshot_endpoint" not in node.command("doctor", check=False).stdout


def test_three_late_nodes_equal_the_engine_and_each_other(engine, record):
    cached = fill(engine)
    nodes = start_cluster()
    engine.register(nodes[0])
    began = time.monotonic()
    until("all nodes are live", lambda: all(map(is_live, nodes)))
    record(f"live after {time.monotonic() - began:.2f} s")
    for node in nodes:
        assert_equals_engine(node, cached)

    def digests(node):
        shards = node.call("/v1/cluster?digests=true")["shards"]
        return json.dumps([shard["digest"] for shard in shards])

    until("the digests are equal", lambda: len(set(map(digests, nodes))) == 1)


def test_a_late_fleet_index_equals_the_engine(engine):
    cached = fill(engine)
    embedder = Embedder(engine, snapshot_port=engine.snapshot_port)
    for rank, prompt in cached:
        if rank == 0:
            assert f"{PROMPT_TOKENS} tokens, live" in embedder.match(prompt)


def test_the_cursor_shows_lost_last_batches_without_a_replay_socket(engine):
    relay = LossyRelay(engine)
    node = Node()
    snapshots = "--snapshot-endpoint", f"tcp://127.0.0.1:{engine.snapshot_port}"
    engine.register(node, relay.port, replay=False, flags=snapshots)
    Observer(engine, node).wait_for_subscription()
    relay.drops = True
    cached = [(rank, prompt) for rank, prompt in fill(engine) if rank == 0]
    observer = Observer(engine, node)

    def is_restored():
        row = observer.match(cached[-1][1])
        return row["matched_tokens"] == PROMPT_TOKENS and is_live(node)

    until("the node has the last prompt", is_restored)
    assert_equals_engine(node, cached)
    assert observer.match(cached[0][1])["trust"]["generation"] == 0
    relay.close()
