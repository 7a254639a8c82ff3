"""The result of running a scenario in an engine."""

from dataclasses import dataclass, field

from fuzzer.traffic import Prompt


@dataclass
class Query:
    """A prompt, and the tokens that the engine would have reused when it arrived."""

    name: str
    prompt: Prompt
    device_tokens: int
    reused_tokens: int
    # The tokens if the engine had everything that its events suggest. For vLLM, those from the device; see
    # in_vllm/blind_spots.py. For SGLang, those of its full-attention pages on both tiers.
    apparent_tokens: int
    # Where SGLang's lookup ends, because the engine always computes the prompt's last token.
    lookup_end: int | None = None


@dataclass
class Outage:
    """Batches that do not reach the node, and the engine's snapshot when the outage ends."""

    lost_batches: int
    # The batch that follows them and shows the gap. Without it, only the engine's cursor shows the gap.
    next_batch: bytes | None
    # The header and the chunk of each reply.
    snapshot: list[tuple[bytes, bytes]]


@dataclass
class Trace:
    # The payloads of event batches, and the queries between them. A bare prompt has arrived while events were
    # unpublished, so its match cannot be judged.
    steps: list[bytes | Outage | Query | Prompt]
    # The traceback, if the engine has refused the scenario or failed.
    engine_error: str | None = None
    # Maps the paths of the engine's HTTP server to their responses.
    routes: dict[str, str] = field(default_factory=dict)
    # The id in the engine's batches, if it serves snapshots.
    publisher_id: bytes | None = None
