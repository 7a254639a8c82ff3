"""Nodes fall behind their engines. No `live` match may lack a batch that is older than the promised time."""

import signal
import threading
import time

import pytest

from rig.node import Node, start_cluster
from rig.processes import until
from rig.publisher import Publisher

ENGINES = 8
BATCHES_PER_SECOND = 800
FAULT_SECONDS = 8
# docs/reference/trust.md states this time.
PROMISED_SECONDS = 2


class Fleet:
    """Engines that publish steadily on their own thread, and remember when."""

    def __init__(self, publisher):
        self._publisher = publisher
        self._sent_at = []
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._publish, daemon=True)
        self._thread.start()

    def _publish(self):
        began = time.monotonic()
        while not self._stopped.wait(0.01):
            self._publisher.answer_replays()
            while len(self._sent_at) < (time.monotonic() - began) * BATCHES_PER_SECOND:
                self._publisher.publish()
                self._sent_at.append(time.monotonic())

    def stop(self):
        self._stopped.set()
        self._thread.join()

    def observe(self, node):
        """Returns each stream's state, and the age of the oldest batch that its match lacks."""
        asked_at = time.monotonic()
        observed = []
        for row in node.match("m", [0] * 16, skip_hits=True):
            applied = row["trust"]["applied_seq"]
            engine = int(row["worker_id"].removeprefix("engine-"))
            missing = (0 if applied is None else applied + 1) * ENGINES + engine
            sent_at = self._sent_at[missing : missing + 1]
            age = asked_at - sent_at[0] if sent_at else 0
            observed.append((row["trust"]["state"], age))
        return observed


def pause(nodes, seconds):
    for node in nodes:
        node.process.send_signal(signal.SIGSTOP)
    time.sleep(seconds)
    for node in nodes:
        node.process.send_signal(signal.SIGCONT)


def freeze(nodes):
    pause(nodes, FAULT_SECONDS)


def limit_cpu(nodes):
    """Lets the nodes run for 3 ms of every 100, like a small CPU limit."""
    for _ in range(10 * FAULT_SECONDS):
        pause(nodes, 0.097)
        time.sleep(0.003)


@pytest.mark.parametrize("fault", [freeze, limit_cpu])
@pytest.mark.parametrize("count", [1, 3])
def test_late_matches_are_marked_until_the_nodes_have_caught_up(fault, count):
    nodes = [Node()] if count == 1 else start_cluster()
    with Publisher(ENGINES) as publisher:
        publisher.register(nodes[0], "m")
        fleet = Fleet(publisher)
        observed = []

        def is_current():
            now = [each for node in nodes for each in fleet.observe(node)]
            observed.extend(now)
            return [state for state, _ in now] == ["live"] * ENGINES * count

        try:
            until("all streams are live", is_current)
            faulty = threading.Thread(target=fault, args=[nodes])
            faulty.start()
            while faulty.is_alive():
                is_current()
            until("all streams are live again", is_current)
        finally:
            fleet.stop()
    late = [(state, age) for state, age in observed if age > PROMISED_SECONDS]
    assert late, "the fault has delayed nothing"
    assert [age for state, age in late if state == "live"] == []
