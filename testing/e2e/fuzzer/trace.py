"""The result of running a scenario in vLLM."""

from dataclasses import dataclass

from fuzzer.traffic import Prompt


@dataclass
class Query:
    """A prompt, and the tokens that vLLM would have reused when it arrived."""

    name: str
    prompt: Prompt
    device_tokens: int
    reused_tokens: int
    # The tokens from the device if it had every block that looks cached; see in_vllm/blind_spots.py.
    apparent_tokens: int


@dataclass
class Trace:
    # The payloads of event batches, and the queries between them.
    steps: list[bytes | Query]
    # The traceback, if vLLM has refused the scenario or failed.
    engine_error: str | None = None
