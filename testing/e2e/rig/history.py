"""A history with each kind of change that a node stores, for the sets of stored data and the test of upgrades."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from rig import web
from rig.node import Node
from rig.processes import until

type Json = Any

BLOCK = 16
SNAPSHOT_FLAGS = ["--cluster-snapshot-log", "1MiB"]

FULL = {"kv_cache_spec_kind": "full_attention"}
WINDOW = {
    "group_idx": 1,
    "kv_cache_spec_kind": "sliding_window",
    "kv_cache_spec_sliding_window": 16,
}
WORKERS: dict[str, Json] = {
    "labelled": {"address": "127.0.0.1:1", "labels": {"zone": "a"}, "weights": "w1"},
    "prefill": {"role": "prefill", "pd_group": "blue", "connector": "nixl"},
    "offloading": {"offload_chunk": 1, "shared_store": "files"},
    "flushed": {"cleared": "all_tiers", "hidden_identity": "unused"},
    "keyed": {"hash_profile": {"algorithm": "sha256"}, "engine_version": "0.36.0"},
    "counting": {},
    "sglang": {"engine": "sglang", "copies": "set", "gap_policy": "keep_as_suspect"},
    "joined-late": {},
    "restarted": {},
    "emptied": {},
    "unregistered": {},
    "second-rank": {},
    "of-tenant": {"tenant": "team"},
    "subscribed": {"endpoint": "tcp://127.0.0.1:2", "data_parallel_size": 2},
    "mamba": {
        "model": "mamba",
        "groups": [
            {"group_idx": 0, "kind": "full_attention", "block_size": BLOCK},
            {"group_idx": 1, "kind": "mamba", "block_size": BLOCK},
        ],
    },
    # Its window has smaller blocks than its full attention.
    "small-blocks": {"model": "small-blocks"},
    "late-small-blocks": {"model": "small-blocks"},
}


def tokens(prompt: int) -> list[int]:
    return [1000 * prompt + at for at in range(8 * BLOCK)]


def stored(prompt: int, start: int, end: int, size: int = BLOCK, **more: Json) -> Json:
    """Returns the event for a prompt's tokens from `start` to `end`. A block's hash is the id after its last token."""
    first = 1000 * prompt
    event = {
        "type": "stored",
        "block_size": size,
        "block_hashes": list(range(first + start + size, first + end + 1, size)),
        "token_ids": tokens(prompt)[start:end],
    }
    parent = {"parent_block_hash": first + start} if start else {}
    return event | parent | more


def removed(prompt: int, *ends: int) -> Json:
    return {"type": "removed", "block_hashes": [1000 * prompt + end for end in ends]}


def small_blocks(prompt: int, start: int, end: int) -> list[Json]:
    window = stored(prompt, start, end, BLOCK // 2, **WINDOW)
    return [stored(prompt, start, end, BLOCK, **FULL), window]


def batches(prompt: int) -> Iterator[tuple[str, list[Json]]]:
    """Yields the workers' batches about one prompt."""
    whole = stored(prompt, 0, 64)
    on_host = stored(prompt, 0, 64, medium="CPU")
    yield "labelled", [whole, stored(prompt, 64, 96)]
    yield "labelled", [removed(prompt, 96)]
    yield "prefill", [stored(prompt, 0, 32)]
    yield "offloading", [whole, on_host, stored(prompt, 0, 32, medium="STORAGE")]
    yield "offloading", [removed(prompt, 64, 48)]
    yield "flushed", [whole, on_host, {"type": "cleared"}, stored(prompt, 0, 16)]
    yield "keyed", [whole | {"lora_name": "sql"}]
    yield "keyed", [stored(prompt + 10, 0, 64, cache_salt="salt")]
    image = [{"keys": [{"identifier": "image", "offset": 4}]}, {"keys": []}]
    yield "keyed", [stored(prompt + 20, 0, 32, extra_keys=image)]
    for worker in "counting", "sglang":
        yield worker, [whole]
        yield worker, [whole, removed(prompt, 64)]
    yield "joined-late", [stored(prompt, 32, 64), stored(prompt + 10, 0, 48)]
    for worker in "restarted", "emptied", "unregistered", "second-rank", "of-tenant":
        yield worker, [whole]
    yield "mamba", [whole, stored(prompt, 32, 48, group_idx=1)]
    yield "small-blocks", small_blocks(prompt, 0, 64)


def queries() -> Iterator[Json]:
    for number in 1, 2:
        own = {"model": "plain", "token_ids": tokens(number)}
        other = own | {"token_ids": tokens(number + 10)}
        image = {"identifier": "image", "offset": 4, "length": 8}
        hashes = stored(number, 0, 128)["block_hashes"]
        for prompt in (
            own,
            own | {"model": "mamba"},
            own | {"model": "small-blocks"},
            own | {"tenant": "team"},
            own | {"lora_name": "sql"},
            other,
            other | {"cache_salt": "salt"},
            own | {"token_ids": tokens(number + 20), "items": [image]},
            {"model": "plain", "block_size": BLOCK, "engine_block_hashes": hashes},
        ):
            yield {"prompt": prompt, "top_k": 0, "consistency": "linearizable"}


class History:
    """Makes each kind of change that a node stores. No replay can bring these blocks back."""

    def __init__(self) -> None:
        self.next_seq = {"joined-late": 40}
        self.generations: dict[str, int] = {}

    @classmethod
    def continuing(cls, node: Node) -> "History":
        """Returns a history whose batches follow those that a node has stored."""
        history = cls()
        for worker in node.workers():
            for trust in (stream["trust"] for stream in worker["streams"]):
                if trust["applied_seq"] is not None:
                    history.next_seq[worker["worker_id"]] = trust["applied_seq"] + 1
                    history.generations[worker["worker_id"]] = trust["generation"]
        return history

    def batch(self, worker: str, events: list[Json]) -> Json:
        """Returns the body that publishes a worker's next batch."""
        seq = self.next_seq.get(worker, 0)
        self.next_seq[worker] = seq + 1
        return {
            "worker_id": worker,
            "dp_rank": 1 if worker == "second-rank" else 0,
            "generation": self.generations.get(worker, 1),
            "seq": seq,
            "events": events,
        }

    def write_first_part(self, node: Node) -> None:
        for worker, fields in WORKERS.items():
            definition = {"worker_id": worker, "model": "plain", "replace": True}
            node.change("/v1/workers", definition | fields)
        for worker, events in batches(1):
            node.change("/v1/publish", self.batch(worker, events))
        node.change("/v1/drain", {"worker_id": "prefill"})
        node.change("/v1/clear", {"worker_id": "emptied"})

    def cause_snapshots(self, node: Node, data_dir: Path) -> None:
        """Fills each shard's log beyond `SNAPSHOT_FLAGS`, with batches that change nothing and compress well."""
        pushed = [each for each in node.workers() if each["worker_id"] in self.next_seq]
        workers = {worker["shard"]: worker["worker_id"] for worker in pushed}

        def snapshots() -> set[bytes]:
            return {file.read_bytes() for file in data_dir.glob("snapshots/*.snapshot")}

        earlier = snapshots()
        filler = {"type": "removed", "block_hashes": [1] * 50_000}
        for worker in 4 * list(workers.values()):
            node.change("/v1/publish", self.batch(worker, [filler]))
        until(
            "each shard has a new snapshot",
            lambda: len(snapshots() - earlier) == len(workers),
        )

    def cause_evictions(self, node: Node) -> None:
        """Fills the memory cap with workers that leave again. Their batches are equal, and compress well."""
        blocks = 1800
        event = {"type": "stored", "block_size": 1, "token_ids": blocks * [7]}
        event["block_hashes"] = list(range(1, blocks + 1))
        fillers: list[str] = []
        while node.match("plain", tokens(1), skip_hits=True)[0]["matched_tokens"]:
            name = f"filler-{len(fillers)}"
            fillers.append(name)
            node.change("/v1/workers", {"worker_id": name, "model": name})
            node.change("/v1/publish", self.batch(name, [event]))
        for name in fillers:
            web.call(node.address, f"/v1/workers/{name}", method="DELETE")

    def write_second_part(self, node: Node) -> None:
        self.generations["restarted"] = 2
        self.next_seq["restarted"] = 0
        for worker, events in batches(2):
            node.change("/v1/publish", self.batch(worker, events))
        late = self.batch("late-small-blocks", small_blocks(1, 0, 64))
        node.change("/v1/publish", late)
        node.change("/v1/drain", {"worker_id": "offloading"})
        relabelled = {"worker_id": "labelled", "model": "plain", "replace": True}
        relabelled |= WORKERS["labelled"] | {"labels": {"zone": "b"}}
        node.change("/v1/workers", relabelled)
        web.call(node.address, "/v1/workers/unregistered", method="DELETE")

    def further_batches(self) -> Iterator[Json]:
        """Yields batches that extend and remove stored blocks, and one that repeats a stored batch."""
        self.next_seq["prefill"] -= 1
        yield self.batch("prefill", [stored(2, 0, 32)])
        yield self.batch("labelled", [stored(1, 80, 112), removed(2, 80, 64)])
        yield self.batch("counting", [removed(1, 48), removed(2, 48), removed(2, 48)])
        yield self.batch("joined-late", [stored(1, 0, 32)])
        yield self.batch("mamba", [stored(1, 64, 96), stored(1, 80, 96, group_idx=1)])
        yield self.batch("small-blocks", small_blocks(1, 64, 96))
