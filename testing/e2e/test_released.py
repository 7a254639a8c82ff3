"""Rolls a cluster from a real build of the released program to this one, and back once.

No block is lost and no query fails, and both programs have equal digests.
"""

import itertools
import threading

import pytest

from rig import KVINDEX, builds, hybrid_history, processes, stored, tools
from rig.background import repeating
from rig.history import SNAPSHOT_FLAGS, History, queries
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
        self.queries = [*queries(), *hybrid_history.queries()]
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


def test_rolling_upgrade_with_a_rollback_loses_no_block_and_fails_no_query(record):
    nodes = start_cluster(*SNAPSHOT_FLAGS, program=RELEASED)
    first, second, third = nodes
    first_data_dir = min(processes.folder().glob("data-*"))
    history = History()
    until("the cluster has version 2", lambda: first.metric("cluster_version") == 2)
    history.write_first_part(first)
    hybrid_history.register(first, history)
    hybrid_history.write_prompt(first, history, 1)
    history.cause_snapshots(first, first_data_dir)
    history.write_second_part(first)
    clients = Clients(nodes)
    assert any(length for rows in clients.expected for length, _ in rows.values())
    prompts = itertools.count(3)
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
        hybrid_history.write_prompt(node, history, next(prompts))
        pushed_entries += node.metric("index_entries") - before
        until("the digests are equal", lambda: len(set(map(digests, nodes))) == 1)

    with Publisher(ENGINES) as engines, repeating(engines.answer_replays, 0.01):
        engines.register(first, "streaming")
        replace_under_load(first, KVINDEX)
        push_hybrids(first)
        # The released program must also read the snapshots that this one writes.
        history.cause_snapshots(first, first_data_dir)
        replace_under_load(first, RELEASED)
        for node in first, second, third:
            assert first.metric("cluster_version") == 2
            replace_under_load(node, KVINDEX)
        until("the version rises", lambda: first.metric("cluster_version") == 3)
        push_hybrids(first)
    record(
        f"{clients.count} queries, none failed; {engines.batches} batches, none lost"
    )
