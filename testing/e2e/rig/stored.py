"""Lets a kvindex binary write a set of stored data, with its own answers. See testing/stored/README.md.

python -m rig.stored PROGRAM FOLDER
"""

import argparse
import gzip
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from rig import ROOT, processes, web
from rig.node import Node
from rig.processes import ports, until

type Json = Any

CASES = ROOT / "crates/emulator/cases"
# Real engines with each kind of layout, tier and report mode.
RECORDINGS = [
    "dup",
    "full-report",
    "hybrid-dflash-small-v0.35.0",
    "hybrid-mamba-v0.35.0",
    "hybrid-swa-v0.35.0",
    "lookahead1",
    "offload-cpu-chunk4",
    "offload-mamba-chunk2-small-v0.35.0",
]
BLOCK = 16
SNAPSHOT_FLAGS = ["--cluster-snapshot-log", "1MiB"]
# Fields that depend on the time, or are texts for people.
UNSTABLE = {"lag_ms", "reason", "problems", "described", "served", "sample_id"}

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


def stable(value: Json) -> Json:
    if isinstance(value, dict):
        return {key: stable(value[key]) for key in value if key not in UNSTABLE}
    return [stable(item) for item in value] if isinstance(value, list) else value


def state_calls(node: Node) -> Iterator[Json]:
    """Yields calls that show all of a node's state, each with its answer."""
    for query in queries():
        answer = node.call("/v1/match", query)
        rows = {"workers": stable(answer["workers"])}
        yield {"path": "/v1/match", "body": query, "answer": rows}
    yield {"path": "/v1/workers", "answer": {"workers": stable(node.workers())}}
    shards = node.call("/v1/cluster?digests=true")["shards"]
    digests = [{"digest": shard["digest"]} for shard in shards]
    yield {"path": "/v1/cluster?digests=true", "answer": {"shards": digests}}


def stop(node: Node) -> None:
    node.process.terminate()
    assert node.process.wait(60) == 0


def write_compressed(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.with_name(f"{path.name}.gz").write_bytes(gzip.compress(content, mtime=0))


class Writer:
    """Writes the files of one set."""

    def __init__(self, program: Path, target: Path) -> None:
        self.program = program
        self.target = target

    def run(self, *words: object) -> str:
        return str(processes.run(self.program, *words).stdout)

    def keep_directory(self, name: str, data_dir: Path, log_store: str) -> None:
        """Copies a stopped node's directory, and adds what `dump` prints of it."""
        for file in data_dir.rglob("*"):
            if file.is_file():
                copy = self.target / name / "data" / file.relative_to(data_dir)
                write_compressed(copy, file.read_bytes())
        flags = ["--data-dir", data_dir, "--cluster-log-store", log_store]
        blocks = self.run("dump", *flags, "--output", "json")
        write_compressed(self.target / name / "dump.jsonl", blocks.encode())

    def write_directory(self, log_store: str, *, has_snapshots: bool) -> None:
        name = f"{log_store}-{'snapshots' if has_snapshots else 'log'}"
        data_dir = processes.folder() / name
        flags = ["--data-dir", data_dir, "--cluster-log-store", log_store]
        node = Node(*flags, *SNAPSHOT_FLAGS, program=self.program)
        history = History()
        history.write_first_part(node)
        if has_snapshots:
            history.cause_snapshots(node, data_dir)
        history.write_second_part(node)
        stop(node)
        self.keep_directory(name, data_dir, log_store)

        node.start(program=self.program)
        calls = list(state_calls(node))
        for body in history.further_batches():
            answer = node.call("/v1/publish", body)
            calls.append({"path": "/v1/publish", "body": body, "answer": answer})
        calls += state_calls(node)
        lines = "".join(json.dumps(call) + "\n" for call in calls)
        write_compressed(self.target / name / "calls.jsonl", lines.encode())
        backup = self.run("workers", "--server", node.address, "--output", "json")
        (self.target / "backup.json").write_text(backup)
        stop(node)

    def play(self, node: Node, recording: Path, model: str, *flags: object) -> Json:
        """Plays a recording into a node. Returns its streams once they no longer change."""
        register = ["--register", f"http://{node.address}", "--model", model]
        replay = [self.program, "replay", recording, "--linger", "10m"]
        processes.start(f"replay-{model}", *replay, *register, *flags)
        seen: list[Json] = []

        def settled() -> Json:
            workers = node.call(f"/v1/workers?model={model}")["workers"]
            streams = [stream for worker in workers for stream in worker["streams"]]
            now = [(each["blocks"], each["trust"]["applied_seq"]) for each in streams]
            seen.append(now)
            has_begun = all(seq is not None for _, seq in now)
            return has_begun and seen[-30:] == 30 * [now] and now

        return until(f"{recording} is applied", settled)

    def write_real_events(self) -> None:
        data_dir = processes.folder() / "real-events"
        node = Node("--data-dir", data_dir, program=self.program)
        for name in RECORDINGS:
            self.play(node, CASES / name, name)
        stop(node)
        self.keep_directory("real-events", data_dir, "segments")

    def write_recording(self) -> None:
        """Records a real engine's events again, and notes what a node makes of that recording."""
        node = Node(program=self.program)
        events, replays = next(ports), next(ports)
        source = CASES / "hybrid-swa-v0.35.0"
        self.play(node, source, "source", "--port", events, "--replay-port", replays)
        engine = f"127.0.0.1:{next(ports)}"
        processes.start("engine", self.program, "demo", "engine", "--listen", engine)
        until("the engine answers", lambda: web.call(engine, "/v1/models"))
        recording = self.target / "recording.kvrec.gz"
        self.run(
            *("record", engine, "--duration", "0s", "--file", recording),
            *("--endpoint", f"tcp://127.0.0.1:{events}"),
            *("--replay-endpoint", f"tcp://127.0.0.1:{replays}"),
            *("--engine-version", "0.35.0"),
        )
        ((blocks, seq),) = self.play(node, recording, "recorded")
        stream = {"blocks": blocks, "trust": {"applied_seq": seq}}
        (self.target / "recording.json").write_text(json.dumps(stream) + "\n")

    def write_settings(self) -> None:
        """Writes an access file, and a configuration file with every key that has a default value."""
        rights = ["--rights", "read,schedule", "--tenants", "default"]
        limits = ["--queries-per-s", 2000, "--burst", 4000]
        expiry = ["--expires", "2999-01-01T00:00:00Z"]
        new = ["token", "new", "--name", "router", *rights, *limits, *expiry]
        token = json.loads(self.run(*new, "--output", "json"))
        (self.target / "access.toml").write_text(token["entry"] + TENANT)
        (self.target / "token").write_text(token["token"] + "\n")
        settings = json.loads(self.run("config", "show", "--output", "json"))
        lines = [
            f"{key} = {json.dumps(setting['value'])}\n"
            for key, setting in settings.items()
            if setting["origin"] == "default"
        ]
        (self.target / "kvindex.toml").write_text("".join(lines) + STATIC_PARTS)


TENANT = """
[[tenants]]
name = "default"
max_workers = 64
max_streams = 32
max_event_streams = 512
queries_per_s = 5000
engines = ["192.0.2.0/24", "*.team.test"]
"""
STATIC_PARTS = """
[[workers]]
worker_id = "static"
model = "plain"
engine = "vllm"
endpoint = "tcp://127.0.0.1:2"
replay_endpoint = "tcp://127.0.0.1:3"
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("program", type=Path, help="the kvindex binary")
    parser.add_argument("folder", type=Path, help="the folder for the new set")
    arguments = parser.parse_args()
    target = arguments.folder.resolve()
    target.mkdir()
    writer = Writer(arguments.program.resolve(), target)
    processes.isolate_network()
    try:
        with processes.scope("stored"):
            for log_store in "segments", "sled":
                writer.write_directory(log_store, has_snapshots=True)
                writer.write_directory(log_store, has_snapshots=False)
            writer.write_real_events()
            writer.write_recording()
            writer.write_settings()
    except BaseException:
        shutil.rmtree(target)
        raise


if __name__ == "__main__":
    main()
