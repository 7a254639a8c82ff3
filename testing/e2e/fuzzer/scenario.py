"""What a seed draws: a layout, the engine's settings, and the shape of the traffic."""

import dataclasses
import json
import random
import shlex
from dataclasses import dataclass

from fuzzer import layouts, sglang_draws
from fuzzer.layouts import Layout

REAL_LAYOUT_SHARE = 0.35


@dataclass(frozen=True)
class Scenario:
    """The defaults are the plainest settings, towards which a failure is shrunk."""

    seed: int
    # "vllm" or "sglang".
    engine: str
    # A deployment's name, or a family of made-up layouts.
    layout_name: str
    layout: Layout
    # The settings that were given to `draw`.
    overrides: dict

    # The engine. Its device holds this many tokens of each group, besides the system prompts.
    cache_tokens: int = 400_000
    step_tokens: int = 8192
    overlapping_steps: bool = True
    hash_algorithm: str = "sha256"
    # `--prefix-cache-retention-interval` in blocks. 0 keeps windows and states only where prompts end, and None everywhere.
    retention_blocks: int | None = 0
    shared_prefix_checkpoints: bool = False

    # The host tier: its size in multiples of the device's, and the options of `OffloadingConnector`.
    host_size: float = 0
    host_chunk_blocks: int = 1
    host_eviction: str = "lru"
    offloads_answers: bool = False
    self_describing_events: bool = True

    # Only for SGLang, which also reads `cache_tokens`, `step_tokens`, `overlapping_steps` and `host_size`.
    tree_core: str = "rust"
    device_eviction: str = "lru"
    schedule_policy: str = "fcfs"
    mixed_chunks: bool = False
    # Whether the scheduler regularly preempts running requests.
    retractions: bool = False
    event_format: str | None = None
    host_write_policy: str = "write_through"
    # The size of the window's pool, as a share of `cache_tokens`.
    window_share: float = 0.8
    mamba_states: int = 120
    mamba_strategy: str = "auto"
    checkpoint_level: int | None = None
    # The batches that the engine publishes before the node starts. This and the next need snapshots.
    late_start: int = 0
    # The chance that an outage begins with a batch.
    outages: float = 0

    # The traffic.
    requests: int = 120
    clients: int = 1
    # The weights of turns, questions about documents, repeats, and bursts of equal requests.
    mix: tuple[int, int, int, int] = (3, 3, 1, 1)
    system_tokens: int = 0
    documents: int = 16
    # Every question ends with the same text of this length.
    closing_tokens: int = 0
    # The answer of a turn starts with this many tokens, which the next turn's prompt omits.
    reasoning_tokens: int = 0
    # How often the engine runs dry. The events of the next two steps then share a batch.
    pauses: float = 0
    salts: bool = False
    adapters: bool = False
    images: bool = False
    aborts: bool = False
    # The share of the requests with `kv_cache_report_mode: full`.
    full_reports: float = 0
    # What a reset clears after every 50 requests: "device", "device_and_host", or None for no resets.
    resets: str | None = None
    # The numbers of the requests that are left out.
    skipped: frozenset[int] = frozenset()

    @property
    def text_scale(self):
        """The factor for the lengths of texts, so that they span several blocks."""
        return min(max(self.layout.largest_block // 1000, 1), 4)

    @property
    def shared_tokens(self):
        """The length of a system prompt. With large blocks, few prompts would otherwise fill one."""
        block = self.layout.largest_block
        return self.system_tokens + (block if block > 1000 else 0)

    @property
    def arguments(self):
        """The arguments that make the command line draw this scenario."""
        words = [str(self.seed)]
        if self.engine != "vllm":
            words += ["--engine", self.engine]
        for name, value in self.overrides.items():
            words += ["--set", f"{name}={json.dumps(value)}"]
        return shlex.join(words)

    def unusual_settings(self):
        """Returns the settings that differ from their defaults."""
        defaults = plain_settings()
        settings = {name: getattr(self, name) for name in defaults}
        return {
            name: value for name, value in settings.items() if value != defaults[name]
        }


def plain_settings():
    return {
        field.name: field.default
        for field in dataclasses.fields(Scenario)
        if field.default is not dataclasses.MISSING
    }


def draw(seed, engine="vllm", **overrides):
    """Returns a seed's scenario.

    `layout` names a deployment or a family, and `lookahead` gives it a drafter. Other overrides are fields of `Scenario`.
    A scenario with a named layout is a fixed case, so it gets the settings of `draw_special_cases` only if it names them.
    """
    dice = random.Random(seed)
    settings = dict(overrides)
    if engine == "sglang":
        name = settings.pop("layout", sglang_draws.draw_family(dice))
        layout = sglang_draws.draw_layout(name, dice)
    else:
        name = settings.pop("layout", draw_layout_name(dice))
        layout = layouts.real_layout(name) or layouts.made_up_layout(name, dice)
    if (lookahead := settings.pop("lookahead", None)) is not None:
        layout = dataclasses.replace(layout, drafts=lookahead, lookahead=lookahead)
    if engine == "sglang":
        drawn = draw_traffic(layout, dice) | sglang_draws.draw_settings(layout, dice)
    else:
        drawn = draw_engine(layout, dice) | draw_traffic(layout, dice)
        if "layout" not in overrides:
            drawn |= draw_special_cases(layout, dice)
    return Scenario(seed, engine, name, layout, overrides, **drawn | settings)


def draw_layout_name(dice):
    if dice.random() < REAL_LAYOUT_SHARE:
        return dice.choice(layouts.deployments()).title
    names, weights = zip(*layouts.FAMILIES.items(), strict=True)
    return dice.choices(names, weights)[0]


def draw_engine(layout, dice):
    cache_tokens = dice.choice([14_000, 25_000, 60_000, 400_000])
    has_host = dice.random() < 0.35 and cache_tokens < 100_000
    retentions = [0]
    if layout.of_kind("mamba"):
        retentions = [0, 0, 0, None]
    elif layout.of_kind("window", "window_mla"):
        retentions = [0, 0, 0, 0, 4, None]
    return {
        "cache_tokens": cache_tokens,
        "step_tokens": dice.choice([512, 2048, 2048, 8192, 8192, 16_384]),
        "overlapping_steps": dice.random() < 0.75,
        "hash_algorithm": dice.choice(["sha256", "sha256", "sha256", "sha256_cbor"]),
        "retention_blocks": dice.choice(retentions),
        "shared_prefix_checkpoints": dice.random() < 0.2,
        "host_size": dice.choice([0.7, 2, 4]) if has_host else 0,
        "host_chunk_blocks": dice.choice([2, 4]) if dice.random() < 0.15 else 1,
        "host_eviction": "arc" if dice.random() < 0.15 else "lru",
        "offloads_answers": dice.random() < 0.3,
    }


def draw_traffic(layout, dice):
    # A Mamba hybrid computes a document again if it has lost the state. That takes many documents and requests.
    has_mamba = bool(layout.of_kind("mamba"))
    has_resets = dice.random() < 0.2
    # vLLM 0.36 fails with an IndexError if it reports a hit that ends with a partial block.
    has_full_reports = (
        dice.random() < 0.12 and not layout.match_unit and layout.dcp == 1
    )
    return {
        "requests": 300 if has_mamba else 120,
        "clients": dice.choice([1, 4, 8, 24]),
        "mix": dice.choice([(6, 1, 1, 0), (1, 6, 1, 0), (3, 3, 1, 1), (1, 1, 2, 3)]),
        "system_tokens": dice.choices([0, 40, 200, 700, 9000], [3, 3, 3, 3, 1])[0],
        "documents": dice.choice([16, 150]) if has_mamba else 16,
        "pauses": dice.choice([0, 0.2, 0.8]),
        "salts": dice.random() < 0.2,
        "adapters": dice.random() < 0.2,
        "images": dice.random() < 0.25,
        "aborts": dice.random() < 0.3,
        "full_reports": dice.choice([0.05, 0.5, 1]) if has_full_reports else 0,
        "resets": dice.choice(["device", "device_and_host"]) if has_resets else None,
    }


def draw_special_cases(layout, dice):
    """Draws what only some of the node's rules depend on. Add draws at the end, so that a seed keeps its others."""
    # Partial blocks with equal tokens must not be taken for each other.
    closing_share = 0.6 if layout.has_partial_hits else 0.15
    drawn = {
        "closing_tokens": 300 if dice.random() < closing_share else 0,
        "self_describing_events": dice.random() < 0.5,
    }
    if layout.of_kind("chunked"):
        # Prompts then end on both sides of a chunk's end.
        drawn["system_tokens"] = dice.choice([700, 7000, 9000, 15_000])
    return drawn
