"""What the parts of `cost.py` share: a node with a gRPC client, and CPU times with their ratios."""

import sys
from dataclasses import dataclass
from enum import StrEnum

from rig import ROOT, processes, tools
from rig.node import Node

GRPC = tools.Tool("grpc", wheels=("grpcio", "protobuf"))
GRPC.install()
sys.path += [str(GRPC.folder), str(ROOT / "python/src")]
import kvindex  # noqa: E402
from kvindex.v1 import ingest_pb2  # noqa: E402

MODEL = "m"
# The release whose events the engines imitate.
VLLM_VERSION = "0.35.0"
# Long enough for a busy machine, because a call that fails ends the run.
TIMEOUT_S = 60


class Program(StrEnum):
    MEASURED = "measured"
    EARLIER = "earlier"


class MeasuredNode(Node):
    """A node with a gRPC client."""

    def __init__(self, program, *flags):
        super().__init__(*flags, program=program)
        self.client = kvindex.Client(
            self.address, routing_timeout=TIMEOUT_S, admin_timeout=TIMEOUT_S
        )

    def register(self, name):
        self.client.register(
            ingest_pb2.RegisterRequest(
                worker_id=name, model=MODEL, engine_version=VLLM_VERSION
            )
        )

    def publish(self, name, seq, payload):
        batch = ingest_pb2.PublishRequest(
            worker_id=name, generation=1, seq=seq, payload=payload
        )
        self.client.publish(batch)

    def cpu_seconds(self):
        """Returns the CPU time of all threads, from a clock that counts nanoseconds."""
        return processes.cpu_seconds(self.process)


@dataclass(frozen=True)
class Sample:
    """A node's CPU time for a number of calls or blocks."""

    cpu_seconds: float
    count: int


def microseconds(samples):
    """Returns the mean CPU time. A median would leave out rare work, such as an eviction."""
    cpu_seconds = sum(sample.cpu_seconds for sample in samples)
    return 1e6 * cpu_seconds / sum(sample.count for sample in samples)


def ratio_columns(name, samples, reference):
    """Returns the ratio of two means, and its range over the rounds. The columns are empty without a reference."""
    columns = [name, f"{name} (min)", f"{name} (max)"]
    if reference is None or reference is samples:
        return dict.fromkeys(columns)
    rounds = [
        microseconds([sample]) / microseconds([other])
        for sample, other in zip(samples, reference, strict=True)
    ]
    whole = microseconds(samples) / microseconds(reference)
    return dict(zip(columns, [whole, min(rounds), max(rounds)], strict=True))


def in_turn(items, round_number):
    """Returns the items in an order that every second round reverses, so that no item always follows another."""
    items = list(items)
    return items[::-1] if round_number % 2 else items


def progress(text):
    print(text, file=sys.stderr)
