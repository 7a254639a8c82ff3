"""Rolls a cluster from a real build of the released program to this one, and back once.

No block is lost and no query fails, and both programs have equal digests.
"""

import itertools
import threading

import pytest

from rig import KVINDEX, builds, processes, stored, tools
from rig.background import repeating
from rig.node import start_cluster
from rig.processes import until
from rig.publisher import BLOCKS_PER_BATCH, Publisher

pytestmark = pytest.mark.needs(tools.RELEASED)

RELEASED = builds.released()
ENGINES = 6


def matches(node, query):
    """Returns what each rank holds of a prompt. A trust state may change while a shard elects its leader."""
    rows = node.call("/v1/match", query | {"consistency": "local"})["workers"]
    return {
        (row["worker_id"], row["dp_rank"]): (row["matched_tokens"], row["tiers"])
        for row in rows
    }


class Clients:
    """Queries every node that is in service. A failed or changed answer raises an exception."""

    def __init__(self, nodes):
        self.serving = set(nodes)
        self.lock = threading.Lock()
        self.count = 0
        self.queries = list(stored.queries())
        for node in nodes:
            # A linearizable query waits until the node has applied all entries.
            node.call("/v1/match", self.queries[0])
        self.expected = [matches(nodes[0], query) for query in self.queries]

    def query(self):
        with self.lock:
            for node in self.serving:
                at = self.count % len(self.queries)
                assert matches(node, self.queries[at]) == self.expected[at]
                self.count += 1

    def replace(self, node, program):
        with self.lock:
            self.serving.remove(node)
        stored.stop(node)
        node.start(program=program)
        assert [matches(node, query) for query in self.queries] == self.expected
        with self.lock:
            self.serving.add(node)


def digests(node):
    shards = node.call("/v1/cluster?digests=true")["shards"]
    return tuple(shard["digest"] for shard in shards)


class Hybrids:
    """Pushes the events that the two programs would apply differently by their newest rules."""

    WORKERS = {
        "gemma": {"model": "gemma"},
        "llama-4": {"model": "llama-4"},
        "hierarchical": {"model": "hierarchical", "engine": "sglang"},
    }

    def __init__(self, node):
        self.history = stored.History()
        self.prompts = itertools.count(1)
        for worker, fields in self.WORKERS.items():
            node.change("/v1/workers", {"worker_id": worker} | fields)

    def push(self, node):
        """Returns the matched tokens of a new prompt in each model, after an eviction."""
        prompt = next(self.prompts)
        full = stored.stored(prompt, 0, 64, **stored.FULL)
        window_part = stored.removed(prompt, 56) | {"group_idx": 1}
        chunked = {"group_idx": 1, "kv_cache_spec_kind": "chunked_local_attention"}
        on_host = stored.stored(prompt, 0, 64, medium="CPU")
        batches = {
            "gemma": [*stored.small_blocks(prompt, 0, 64), window_part],
            "llama-4": [full, stored.stored(prompt, 0, 64, **chunked)],
            "hierarchical": [
                on_host,
                on_host,
                stored.removed(prompt, 64) | {"medium": "CPU"},
            ],
        }
        found = {}
        for worker, events in batches.items():
            node.change("/v1/publish", self.history.batch(worker, events))
            asked = {"model": worker, "token_ids": stored.tokens(prompt)}
            query = {"prompt": asked, "consistency": "linearizable", "lengths": False}
            (row,) = node.call("/v1/match", query)["workers"]
            found[worker] = row["matched_tokens"], "unknown_groups" in row["doubts"]
        return found


def test_rolling_upgrade_with_a_rollback_loses_no_block_and_fails_no_query(record):
    nodes = start_cluster(*stored.SNAPSHOT_FLAGS, program=RELEASED)
    first, second, third = nodes
    first_data_dir = min(processes.folder().glob("data-*"))
    history = stored.History()
    history.write_first_part(first)
    history.cause_snapshots(first, first_data_dir)
    history.write_second_part(first)
    clients = Clients(nodes)
    assert any(length for rows in clients.expected for length, _ in rows.values())
    hybrids = Hybrids(first)
    by_version_1 = hybrids.push(first)
    pushed_entries = first.metric("index_entries")

    def replace_under_load(node, program):
        with repeating(engines.publish, 0.02), repeating(clients.query, 0.01):
            clients.replace(node, program)
        entries = pushed_entries + engines.batches * BLOCKS_PER_BATCH
        until(
            "each node has all blocks",
            lambda: all(each.metric("index_entries") == entries for each in nodes),
        )
        # The nodes compare these digests themselves, and would copy a shard that differs.
        until("the digests are equal", lambda: len(set(map(digests, nodes))) == 1)

    def push_hybrids(node):
        nonlocal pushed_entries
        before = node.metric("index_entries")
        found = hybrids.push(node)
        pushed_entries += node.metric("index_entries") - before
        until("the digests are equal", lambda: len(set(map(digests, nodes))) == 1)
        return found

    with Publisher(ENGINES) as engines, repeating(engines.answer_replays, 0.01):
        engines.register(first, "streaming")
        replace_under_load(first, KVINDEX)
        assert push_hybrids(first) == by_version_1
        # The released program must also read the snapshots that this one writes.
        history.cause_snapshots(first, first_data_dir)
        replace_under_load(first, RELEASED)
        for node in first, second, third:
            replace_under_load(node, KVINDEX)
        until(
            "all nodes have version 2",
            lambda: all(each.metric("cluster_version") == 2 for each in nodes),
        )
        assert push_hybrids(first) == {
            # A window ends this match, and it could be a drafter's.
            "gemma": (48, True),
            "llama-4": (64, False),
            "hierarchical": (48, False),
        }
    record(
        f"{clients.count} queries, none failed; {engines.batches} batches, none lost"
    )
