"""Loses some of SGLang's batches, and takes a snapshot after each loss with the code of SGLang's own publisher."""

import random

from sglang.srt.disaggregation.kv_events import (
    EventBatch,
    SnapshotStatus,
    ZmqEventPublisher,
)

from fuzzer.scenario import Scenario
from fuzzer.trace import Outage

MAX_LOST_BATCHES = 8
# The share of the outages after which the engine is idle. A node needs seconds to notice those.
SILENT_SHARE = 0.15


class LossyPublisher:
    def __init__(self, scenario: Scenario) -> None:
        # Its thread stays idle, because the player sends the messages later.
        self._publisher = ZmqEventPublisher(
            0, endpoint="inproc://events", snapshot_endpoint="inproc://snapshots"
        )
        self._publisher.shutdown()
        self.id: bytes = self._publisher._publisher_id
        self._dice = random.Random(f"outages {scenario.seed}")
        self._chance = scenario.outages
        self._to_lose = scenario.late_start
        self._lost = 0
        self._cursor = -1

    @property
    def is_losing(self) -> bool:
        return self._lost > 0

    def publish(self, batch: EventBatch) -> list[bytes | Outage]:
        """Returns the steps that the batch adds to the trace."""
        batch.attn_dp_rank = 0
        payload = self._publisher._encode_and_record(batch)
        self._cursor += 1
        if not self.is_losing and not self._to_lose:
            if self._dice.random() >= self._chance:
                return [payload]
            self._to_lose = self._dice.randint(1, MAX_LOST_BATCHES)
        if not self._to_lose:
            return [self._end_outage(payload)]
        self._to_lose -= 1
        self._lost += 1
        is_late_start = self._lost > self._cursor
        if not self._to_lose and (is_late_start or self._dice.random() < SILENT_SHARE):
            return [self._end_outage(None)]
        return []

    def _end_outage(self, next_batch: bytes | None) -> Outage:
        chunks = self._publisher._snapshot_chunks(self._cursor, SnapshotStatus.OK)
        replies = []
        while len(chunks):
            replies.append(chunks[0])
            chunks.popleft()
        outage = Outage(self._lost, next_batch, replies)
        self._lost = 0
        return outage
