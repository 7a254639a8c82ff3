"""Real node processes that stop, restart and freeze beside busy engines. None of it may leave work for an operator.

Clean stops of one, two or all nodes log no error. A node that was frozen trusts no old match, and makes no old change.
"""

import contextlib
import http.client
import json
import os
import signal
import socket
import time

import pytest

from rig import processes
from rig.background import repeating
from rig.node import start_cluster
from rig.processes import until
from rig.publisher import Publisher

MODEL = "m"
# Longer than the three seconds after which a node counts as frozen.
FREEZE_SECONDS = 5


@contextlib.contextmanager
def busy_engines(node):
    publisher = Publisher(6)
    publisher.register(node, MODEL)
    with repeating(publisher.publish, pause=0.005):
        yield


def errors(nodes):
    lines = [
        line for node in nodes for line in node.process.log.read_text().splitlines()
    ]
    return [line for line in lines if " ERROR " in line]


def stop(nodes):
    for node in nodes:
        node.process.terminate()
    assert [node.process.wait(timeout=60) for node in nodes] == [0] * len(nodes)


def applied_batches(node):
    trusts = [worker["streams"][0]["trust"] for worker in node.workers()]
    return sum(trust.get("applied_seq") or 0 for trust in trusts)


@pytest.mark.parametrize("together", [1, 2, 3])
def test_clean_stops_log_no_error(cluster, together):
    with busy_engines(cluster[0]):
        for turn in range(6):
            before = applied_batches(cluster[0])
            until("batches flow", lambda: applied_batches(cluster[0]) > before + 100)
            stopping = [cluster[(turn + offset) % 3] for offset in range(together)]
            stop(stopping)
            for node in stopping:
                node.start(wait=False)
            for node in cluster:
                node.wait_until_ready()
    assert not errors(cluster)


@contextlib.contextmanager
def frozen(node):
    """Freezes a node's process during the block, and for at least FREEZE_SECONDS."""
    node.process.send_signal(signal.SIGSTOP)
    # On a busy machine, some threads keep running for a moment.
    os.waitid(os.P_PID, node.process.pid, os.WSTOPPED)
    end = time.monotonic() + FREEZE_SECONDS
    try:
        yield
        time.sleep(max(end - time.monotonic(), 0))
    finally:
        node.process.send_signal(signal.SIGCONT)


def send_unanswered(node, path, body):
    """Leaves a call in the socket of a frozen node. Returns its connection."""
    connection = http.client.HTTPConnection(node.address, timeout=60)
    connection.request(
        "POST", path, json.dumps(body), {"content-type": "application/json"}
    )
    return connection


def push(node, seq, event):
    node.change(
        "/v1/publish",
        {"worker_id": "w", "generation": 1, "seq": seq, "events": [event]},
    )


@pytest.mark.parametrize("position", [0, 1, 2])
def test_a_resumed_node_trusts_no_old_match_and_makes_no_old_change(cluster, position):
    node, other = cluster[position], cluster[position - 1]
    tokens = list(range(16))
    query = {"prompt": {"model": MODEL, "token_ids": tokens}}

    def live_tokens(rows):
        return [
            row.get("matched_tokens", 0)
            for row in rows
            if row["trust"]["state"] == "live"
        ]

    other.change("/v1/workers", {"worker_id": "w", "model": MODEL})
    push(
        other,
        0,
        {"type": "stored", "block_hashes": [1], "token_ids": tokens, "block_size": 16},
    )
    until("the prompt matches", lambda: live_tokens(node.match(MODEL, tokens)) == [16])

    with socket.create_server(("127.0.0.1", 0)) as silent_engine, frozen(node):
        # The connections stay open, as behind a proxy, so the node cannot see that the callers gave up.
        names = [f"gone-{number}" for number in range(10)]
        changes = [
            send_unanswered(node, "/v1/workers", {"worker_id": name, "model": "n"})
            for name in names
        ]
        # This call would ask its engine first, and make its change only later.
        address = "{}:{}".format(*silent_engine.getsockname())
        changes.append(send_unanswered(node, "/v1/workers", {"address": address}))
        push(other, 1, {"type": "removed", "block_hashes": [1]})
        queries = [send_unanswered(node, "/v1/match", query) for _ in range(10)]

    def is_live_again():
        tokens_now = live_tokens(node.match(MODEL, tokens))
        assert tokens_now != [16], "a block that was removed during the freeze is live"
        return tokens_now == [0]

    until("the node has caught up", is_live_again)
    for connection in queries:
        assert live_tokens(json.load(connection.getresponse())["workers"]) != [16]
    for connection in changes:
        response = connection.getresponse()
        assert (response.status, b"nothing was changed" in response.read()) == (
            503,
            True,
        )
    assert [worker["worker_id"] for worker in other.workers()] == ["w"]
    node.change("/v1/workers", {"worker_id": "new", "model": MODEL})
    assert not errors(cluster)


def test_the_only_node_makes_changes_at_once_after_a_freeze(node):
    with frozen(node):
        change = send_unanswered(
            node, "/v1/workers", {"worker_id": "w", "model": MODEL}
        )
    assert change.getresponse().status == 200


def test_a_change_waits_for_the_successor_of_a_killed_leader():
    nodes = start_cluster()
    for turn, killed in enumerate(nodes):
        processes.kill(killed.process)
        survivor = nodes[turn - 1]
        # The survivor has noticed the closed connection when it has answered a later call.
        survivor.workers()
        # Workers of all shards, so that one had the killed node as its leader.
        for number in range(12):
            worker = {"worker_id": f"w-{turn}-{number}", "model": "m"}
            survivor.call("/v1/workers", worker)
        killed.start()
