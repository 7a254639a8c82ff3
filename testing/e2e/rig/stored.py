"""Lets a kvindex binary write a set of stored data, with its own answers. See testing/stored/README.md.

python -m rig.stored PROGRAM EARLIER_SET FOLDER
"""

import argparse
import gzip
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

from rig import ROOT, hybrid_history, processes, web
from rig.history import SNAPSHOT_FLAGS, History, Json, queries
from rig.node import Node
from rig.processes import ports, until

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
# Fields that depend on the time, or are texts for people.
UNSTABLE = {"lag_ms", "reason", "problems", "described", "served", "sample_id"}


def stable(value: Json) -> Json:
    if isinstance(value, dict):
        return {key: stable(value[key]) for key in value if key not in UNSTABLE}
    return [stable(item) for item in value] if isinstance(value, list) else value


def state_calls(node: Node) -> Iterator[Json]:
    """Yields calls that show all of a node's state, each with its answer."""
    for query in *queries(), *hybrid_history.queries():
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


def unpack(packed: Path, data_dir: Path) -> None:
    for file in packed.rglob("*.gz"):
        copy = data_dir / file.relative_to(packed).with_suffix("")
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_bytes(gzip.decompress(file.read_bytes()))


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

    def start(self, name: str, *flags: str) -> tuple[Node, Path]:
        """Starts a node on the directory `name`, which begins with its log store."""
        data_dir = processes.folder() / name
        store = ["--data-dir", data_dir, "--cluster-log-store", name.split("-")[0]]
        return Node(*store, *flags, program=self.program), data_dir

    def write_directory(self, name: str) -> None:
        node, data_dir = self.start(name, *SNAPSHOT_FLAGS)
        history = History()
        history.write_first_part(node)
        hybrid_history.register(node, history)
        hybrid_history.write_prompt(node, history, 1)
        if name.endswith("snapshots"):
            history.cause_snapshots(node, data_dir)
        history.write_second_part(node)
        hybrid_history.write_prompt(node, history, 2)
        self.keep_with_calls(name, node, history)

    def write_risen_directory(self, name: str, earlier: Path) -> None:
        """Continues a directory of the earlier version, so that it has the rise and data of both versions."""
        unpack(earlier / name.replace("-risen", "") / "data", processes.folder() / name)
        node, data_dir = self.start(name, *SNAPSHOT_FLAGS)
        history = History.continuing(node)
        until(
            "the version has risen",
            lambda: node.metric("cluster_version") == node.metric("newest_version"),
        )
        hybrid_history.register(node, history)
        hybrid_history.write_prompt(node, history, 1)
        if name.endswith("snapshots"):
            history.cause_snapshots(node, data_dir)
        hybrid_history.write_prompt(node, history, 2)
        self.keep_with_calls(name, node, history)

    def write_evicted_directory(self) -> None:
        """Writes a log in which the memory cap has evicted the blocks of the history's first part."""
        name = "segments-evicted-log"
        node, _ = self.start(name, "--max-index", "16MiB")
        history = History()
        history.write_first_part(node)
        history.cause_evictions(node)
        history.write_second_part(node)
        hybrid_history.register(node, history)
        for prompt in 1, 2:
            hybrid_history.write_prompt(node, history, prompt)
        self.keep_with_calls(name, node, history)

    def keep_with_calls(self, name: str, node: Node, history: History) -> None:
        """Keeps a node's directory, and its answers after a restart."""
        stop(node)
        self.keep_directory(name, processes.folder() / name, name.split("-")[0])

        node.start(program=self.program)
        calls = list(state_calls(node))
        further = *history.further_batches(), *hybrid_history.further_batches(history)
        for body in further:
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
    parser.add_argument("earlier", type=Path, help="the set of the previous version")
    parser.add_argument("folder", type=Path, help="the folder for the new set")
    arguments = parser.parse_args()
    target = arguments.folder.resolve()
    target.mkdir()
    writer = Writer(arguments.program.resolve(), target)
    processes.isolate_network()
    try:
        with processes.scope("stored"):
            writer.write_evicted_directory()
            for name in "segments-risen-log", "sled-risen-snapshots":
                writer.write_risen_directory(name, arguments.earlier)
            for log_store in "segments", "sled":
                writer.write_directory(f"{log_store}-snapshots")
                writer.write_directory(f"{log_store}-log")
            writer.write_real_events()
            writer.write_recording()
            writer.write_settings()
    except BaseException:
        shutil.rmtree(target)
        raise


if __name__ == "__main__":
    main()
