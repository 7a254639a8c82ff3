"""Stores behind vLLM: its file tier, its Mooncake connector, and LMCache.

Checks the truth table's rows for the file tier (private, shared and deleted), for the Mooncake connector, and for
LMCache's multi-process mode with four clients. Another case is a stream that never removes.
"""

import json
import random
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import count

import pytest

from rig import connectors, tools
from rig.engines import BLOCK_SIZE, MODEL, Vllm
from rig.node import Node
from rig.pool import Master, StoreClient, node_with_pools, pool_config
from rig.processes import until
from rig.requests import completion
from rig.truth import Observer, add_to_truth_table, cached_tokens

needs_vllm = pytest.mark.needs(tools.VLLM, tools.MODEL_FILES)

# A prompt has one more token, which the engine always computes.
CACHED = 1536
# This many prompts fill the device and the host tier.
PROMPTS_TO_EVICT = 7
DOUBT = "external_store"

dice = random.Random(1)


def new_prompt(beginning=()):
    return [
        *beginning,
        *dice.choices(range(1000, 40_000), k=CACHED + 1 - len(beginning)),
    ]


@dataclass
class Row:
    predicted: int
    cached: int
    has_doubt: bool


class StoreUser:
    """An engine with a store, and the node that follows it."""

    def __init__(self, engine, node):
        self.engine = engine
        self.node = node
        self._observer = Observer(engine, node)

    def send(self, prompt):
        """Returns the cached tokens and the answer."""
        response = self._observer.send(*completion(prompt, max_tokens=4))
        return cached_tokens(response), json.loads(response)["choices"][0]["text"]

    def write(self, prompt, is_in_store):
        """Sends a prompt, and returns its answer once `is_in_store`."""
        _, answer = self.send(prompt)

        def is_written():
            # A connector's events leave only with the engine's next step.
            self._observer.catch_up()
            return is_in_store()

        until("the store has the prompt", is_written)
        return answer

    def evict_all(self):
        for _ in range(PROMPTS_TO_EVICT):
            self.send(new_prompt())
        self._observer.catch_up()

    def match(self, prompt, **options):
        query = {"prompt": {"model": MODEL, "token_ids": prompt}, "skip_hits": True}
        rows = self.node.call("/v1/match", query | options)["workers"]
        (row,) = (row for row in rows if row["worker_id"] == self.engine.worker_id)
        return row

    def written_blocks(self, prompt):
        tiers = self.match(prompt)["tiers"]
        return sum(tier["blocks"] for tier in tiers if tier["tier"] == "external")

    def compare(self, prompt, answer, field="matched_tokens", **options):
        self._observer.catch_up()
        row = self.match(prompt, **options)
        cached, text = self.send(prompt)
        assert text == answer, "the engine has loaded wrong KV"
        return Row(row[field], cached, DOUBT in row["doubts"])


def record_rows(record_property, engine, name, rows):
    add_to_truth_table(
        record_property, engine, name, [(row.predicted, row.cached) for row in rows]
    )


def users_of(node, engines):
    for engine in engines:
        engine.wait_until_ready().register(node)
    return [StoreUser(engine, node) for engine in engines]


@needs_vllm
def test_file_tier_private_shared_and_after_its_files_are_deleted(
    node, folder, record_property
):
    store = folder / "store"
    a, b = users_of(
        node, [Vllm(connector=connectors.FileTier(store)) for _ in range(2)]
    )

    def written_by(user, prompt, tokens=CACHED):
        answer = user.write(
            prompt, lambda: user.written_blocks(prompt) * BLOCK_SIZE >= tokens
        )
        return prompt, answer

    def evict_all(user):
        # vLLM loads files through its host tier, and misses while pending writes occupy that. So wait for each write.
        for _ in range(PROMPTS_TO_EVICT):
            written_by(user, new_prompt())

    def record(name, rows):
        record_rows(record_property, a.engine, name, rows)
        return rows

    on_device = a.compare(*written_by(a, new_prompt()))
    evicted = written_by(a, new_prompt())
    evict_all(a)
    assert b.match(evicted[0])["matched_tokens"] == 0, "the store has no name yet"
    rows = record("private files", [on_device, a.compare(*evicted)])
    assert rows == [
        Row(CACHED, CACHED, has_doubt=False),
        Row(CACHED, CACHED, has_doubt=True),
    ]

    def doctor():
        return node.command("doctor", "--all", check=False).stdout

    until("doctor suggests a name", lambda: "--shared-store" in doctor())
    for user in a, b:
        user.engine.register(node, flags=["--replace", "--shared-store", "nfs"])
    until("both engines are known to be equal", lambda: "store nfs is used" in doctor())
    at_other_engine = b.compare(*written_by(a, new_prompt()))
    # B loads the beginning from A's files, and writes only the rest.
    beginning = written_by(a, new_prompt())[0][:512]
    continued = written_by(b, new_prompt(beginning), CACHED - len(beginning))
    evict_all(a)
    evict_all(b)
    rows = record("shared files", [at_other_engine, a.compare(*continued)])
    assert rows == [Row(CACHED, CACHED, has_doubt=True)] * 2

    deleted = [written_by(a, new_prompt()) for _ in range(2)]
    evict_all(a)
    for file in store.rglob("*.bin"):
        file.unlink()
    rows = record("deleted files", [a.compare(*deleted[0]), b.compare(*deleted[1])])
    assert rows == [Row(CACHED, 0, has_doubt=True)] * 2


@pytest.mark.needs(tools.VLLM, tools.MODEL_FILES, tools.MOONCAKE)
def test_pool_has_the_keys_that_vllms_connector_writes(folder, record_property):
    master = Master()
    engines = [
        Vllm(connector=connectors.MooncakeStore(master, folder)) for _ in range(2)
    ]
    # The keys have the last part of the model's path.
    node = node_with_pools(pool_config(master, MODEL, 'form = "vllm", model = "files"'))
    a, b = users_of(node, engines)
    with_pool = {"field": "with_pool_tokens", "pool": True}

    def pool_tokens(prompt):
        return b.match(prompt, pool=True)["with_pool_tokens"]

    def written():
        prompt = new_prompt()
        return prompt, a.write(prompt, lambda: pool_tokens(prompt) == CACHED)

    assert "kvindex pool check" in node.command("doctor", check=False).stdout
    rows = [b.compare(*written(), **with_pool)]
    evicted, removed = written(), written()
    a.evict_all()
    rows.append(a.compare(*evicted, **with_pool))
    client = StoreClient(master, "127.0.0.1")

    def is_removed():
        # Keys stay for as long as they have a lease.
        client.remove_all()
        return pool_tokens(removed[0]) == 0

    until("the pool is empty", is_removed)
    rows.append(a.compare(*removed, **with_pool))
    record_rows(record_property, a.engine, "Mooncake store", rows)
    assert [(row.predicted, row.cached) for row in rows] == [
        (CACHED, CACHED),
        (CACHED, CACHED),
        (0, 0),
    ]


@pytest.mark.needs(tools.VLLM, tools.MODEL_FILES, tools.LMCACHE)
def test_lmcache_is_matched_with_four_clients(node, record_property):
    """LMCache stores asynchronously, so a chunk's event may have a batch of its own, or share one with other requests."""
    (user,) = users_of(node, [Vllm(connector=connectors.LMCache())])
    observer = Observer(user.engine, node)
    user.engine.set_step_seconds(0.02)
    prompts = [dice.choices(range(1000, 40_000), k=1800) for _ in range(16)]

    def talk(prompt):
        for end in range(300, len(prompt) + 1, 300):
            observer.send(
                *completion(prompt[:end], max_tokens=10 + prompt[end - 1] % 30)
            )

    with ThreadPoolExecutor(4) as clients:
        list(clients.map(talk, prompts))
    # These prompts empty the device. They are shorter than a chunk, so LMCache keeps what it has.
    short = [dice.choices(range(1000, 40_000), k=250) for _ in range(40)]
    observer.send(*completion(short, max_tokens=1))

    outcomes = [observer.check(*completion(prompt)) for prompt in prompts]
    pairs = [(outcome.predicted, outcome.cached) for outcome in outcomes]
    add_to_truth_table(record_property, user.engine, "LMCache, four clients", pairs)
    assert pairs == [(1792, 1792)] * len(prompts)


def test_stream_that_never_removes_stays_live_below_the_cap():
    cap = 16 << 20
    node = Node("--max-index", "16MiB")
    node.call("/v1/workers", {"worker_id": "w", "model": MODEL})
    numbers = count()

    def publish(tokens, medium):
        hashes = [dice.getrandbits(63) for _ in tokens]
        event = {
            "type": "stored",
            "block_hashes": hashes,
            "token_ids": tokens,
            "block_size": 1,
            "medium": medium,
        }
        batch = {
            "worker_id": "w",
            "generation": 1,
            "seq": next(numbers),
            "events": [event],
        }
        node.call("/v1/publish", batch)

    oldest = list(range(100))
    publish(oldest, "GPU")
    written = 0
    while written < 2 * node.metric("index_entries"):
        publish([written + 1000, *[7] * 29_999], "STORAGE")
        written += 30_000
    until("the index is below its cap", lambda: node.metric("index_bytes") <= cap)
    (row,) = node.match(MODEL, oldest)
    assert (row["matched_tokens"], row["trust"]["state"]) == (100, "live")
