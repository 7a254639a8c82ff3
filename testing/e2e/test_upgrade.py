"""Rolls a cluster from this program to one with a newer version: other log entries, and other rules.

By the rules of version 4, a worker loses its blocks when it is drained, which the node decides, and when its definition
changes, which the index decides. The newer program also has one more field in the calls to another node's scheduler.

The upgrade has a rollback, and runs under load. No query fails, no batch is lost, and the digests are equal. A node
that is too old does not join.
"""

import threading

import pytest

from rig import KVINDEX, builds, web
from rig.background import repeating
from rig.node import Node
from rig.processes import ports, until
from rig.publisher import BLOCKS_PER_BATCH, Publisher, prompt

ENGINES = 24
# Enough models that each node schedules some.
MODELS = [f"model-{number}" for number in range(32)]
PUSHED_TOKENS = [1, 2, 3, 4]
TOO_OLD = "this node is too old: its cluster has version 4, it speaks up to 3; upgrade this node"


@pytest.fixture(scope="module")
def next_program():
    return builds.next_version()


class Clients:
    """Queries every node that is in service, and has it schedule a request. A failed or wrong answer raises an exception."""

    def __init__(self, nodes):
        self.serving = set(nodes)
        self.lock = threading.Lock()
        self.answers = 0

    def query(self):
        with self.lock:
            for node in self.serving:
                assert has_first_batch(node)
                serve_request(node, "m")
                self.answers += 1

    def replace(self, node, program):
        with self.lock:
            self.serving.remove(node)
        stop(node)
        node.start(program=program)
        with self.lock:
            self.serving.add(node)


def has_first_batch(node):
    return any(
        row["matched_blocks"] == BLOCKS_PER_BATCH
        for row in node.match("m", prompt(0, 0))[:1]
    )


def serve_request(node, model):
    request = {
        "prompt": {"model": model, "token_ids": prompt(0, 0)},
        "queue_timeout_ms": 0,
    }
    choice = node.call("/v1/schedule", request)
    assert choice["plan"], choice
    report = {"request": choice["reservation"], "state": "ended"}
    node.call("/v1/report", {"reports": [report]})


def stop(node):
    node.process.terminate()
    assert node.process.wait(60) == 0


def metrics(nodes, name):
    return [node.metric(name) for node in nodes]


def have_equal_digests(nodes):
    shards = [node.call("/v1/cluster?digests=true")["shards"] for node in nodes]
    digests = {tuple(shard["digest"] for shard in of_node) for of_node in shards}
    return len(digests) == 1


def define_pushed_worker(node, step):
    """Registers or replaces a worker without an engine. No replay brings back a block that it loses."""
    worker = {"worker_id": "pushed", "model": "pushed", "labels": {"step": step}}
    node.change("/v1/workers", {**worker, "replace": True})


def push_one_block(node):
    stored = {
        "type": "stored",
        "block_size": len(PUSHED_TOKENS),
        "block_hashes": [1],
        "token_ids": PUSHED_TOKENS,
    }
    batch = {"worker_id": "pushed", "generation": 1, "seq": 0, "events": [stored]}
    node.change("/v1/publish", batch)


def until_all_apply_more(nodes):
    before = max(metrics(nodes, "index_entries"))
    wanted = before + 4 * ENGINES * BLOCKS_PER_BATCH
    until(
        "every node applies new events",
        lambda: min(metrics(nodes, "index_entries")) >= wanted,
    )


def test_rolling_upgrade_with_a_rollback_loses_nothing(next_program, cluster, record):
    first, second, third = cluster
    clients = Clients(cluster)
    with Publisher(ENGINES) as engines, repeating(engines.answer_replays, 0.01):
        workers = engines.register(first, "m")
        define_pushed_worker(first, "0")
        push_one_block(first)
        with repeating(engines.publish, 0.01):
            until(
                "the first batch is applied", lambda: all(map(has_first_batch, cluster))
            )
            until_all_apply_more(cluster)
            with repeating(clients.query, 0.01):
                clients.replace(first, next_program)
                clients.replace(second, next_program)
                assert metrics(cluster, "newest_version") == [4, 4, 3]
                # By the rules of version 4, each of these would drop the workers' blocks. The
                # new program applies them now, and again from its log after each restart.
                define_pushed_worker(first, "1")
                for worker in workers:
                    first.change("/v1/drain", {"worker_id": worker})
                    first.change("/v1/drain", {"worker_id": worker, "undrain": True})
                until_all_apply_more(cluster)

                # All running nodes are new now, but the one that is down must hold the version back.
                with clients.lock:
                    clients.serving.remove(third)
                stop(third)
                until_all_apply_more([first, second])
                third.start()
                with clients.lock:
                    clients.serving.add(third)

                clients.replace(first, KVINDEX)
                clients.replace(third, next_program)
                until_all_apply_more(cluster)
                assert metrics(cluster, "cluster_version") == [3, 3, 3]

                clients.replace(first, next_program)
                until(
                    "the cluster has version 4",
                    lambda: metrics(cluster, "cluster_version") == [4, 4, 4],
                )
                until_all_apply_more(cluster)
        pushed_blocks = 1
        entries = engines.batches * BLOCKS_PER_BATCH + pushed_blocks
        until(
            "every batch is applied",
            lambda: metrics(cluster, "index_entries") == [entries] * 3,
        )
        assert have_equal_digests(cluster)
        record(
            f"{clients.answers} queries, none failed; {engines.batches} batches, none lost; equal digests"
        )

        first.change("/v1/drain", {"worker_id": workers[0]})
        until(
            "the node's new rule applies",
            lambda: max(metrics(cluster, "index_entries")) < entries,
        )
        assert have_equal_digests(cluster)

        remaining = first.metric("index_entries") - pushed_blocks
        define_pushed_worker(first, "2")
        until(
            "the index's new rule applies",
            lambda: metrics(cluster, "index_entries") == [remaining] * 3,
        )
        until("the digests are equal", lambda: have_equal_digests(cluster))


def test_old_and_new_nodes_schedule_for_each_other(next_program, cluster):
    old, new, _ = cluster
    stop(new)
    new.start(program=next_program)
    for model in MODELS:
        old.change("/v1/workers", {"worker_id": model, "model": model, "replace": True})
    until("the new node has all workers", lambda: len(new.workers()) == len(MODELS))

    def decides_for(scheduling, called):
        """A node that gets no reply decides by itself, so only the other node's count shows that it has understood."""
        unforwarded = called.metric("schedule_unforwarded_total")
        decided = scheduling.metric("schedule_requests_total")
        for model in MODELS:
            serve_request(called, model)
        return (
            scheduling.metric("schedule_requests_total") > decided
            and called.metric("schedule_unforwarded_total") == unforwarded
        )

    until("the old node decides for the new one", lambda: decides_for(old, new))
    until("the new node decides for the old one", lambda: decides_for(new, old))


def test_node_that_is_too_old_says_so_and_does_not_join(next_program, cluster):
    first, second, third = cluster
    for node in cluster:
        stop(node)
        node.start(program=next_program)
    until(
        "the cluster has version 4",
        lambda: metrics(cluster, "cluster_version") == [4, 4, 4],
    )
    members = first.call("/v1/cluster")["nodes"]

    peers = [
        "--cluster-listen",
        f"127.0.0.1:{next(ports)}",
        "--cluster-peers",
        members[0]["peer_address"],
    ]
    new = Node(*peers, wait=False)
    until(
        "the new node gives the reason",
        lambda: TOO_OLD in new.call("/v1/cluster")["waits_for"],
    )
    assert web.send(new.address, "/readyz").status == 503

    # A member learns it from the others, and without them from its own log.
    for down in ([third], [first, second]):
        for node in down:
            stop(node)
        third.process.log.write_text("")
        third.start(wait=False)
        assert third.process.wait(60) == 1
        assert TOO_OLD in third.process.log.read_text()

    for node in cluster:
        node.start(wait=False, program=next_program)
    for node in cluster:
        node.wait_until_ready()
    assert third.call("/v1/cluster")["nodes"] == members
