"""What a seed draws for SGLang: its cache and its settings. Also the caches of real deployments."""

import random
from dataclasses import dataclass

from fuzzer.layouts import Group, Layout

FAMILIES = ("plain", "window", "mamba")


def cache(family: str, page: int, window: int = 0, eagle: bool = False) -> Layout:
    """Returns a cache with pages of `page` tokens. With EAGLE or MTP, a page's key includes the token after it."""
    groups = [Group("full", page)]
    if family == "window":
        groups.append(Group("window", page, window))
    elif family == "mamba":
        groups.append(Group("mamba", page))
    return Layout(tuple(groups), drafts=int(eagle), lookahead=int(eagle))


@dataclass(frozen=True)
class Deployment:
    """Models to which SGLang's defaults give the same cache on one kind of GPU."""

    models: str
    gpu: str
    layout: Layout
    has_host: bool = False

    @property
    def title(self) -> str:
        return f"{self.models} on {self.gpu}"


DEPLOYMENTS = [
    Deployment("Qwen3, Kimi K2, DeepSeek-V3, GLM-4.7", "H200", cache("plain", 1)),
    Deployment("Qwen3, Kimi K2, DeepSeek-V3, GLM-4.7", "B200", cache("plain", 64)),
    Deployment("DeepSeek-V3.2, GLM-5; MTP", "B200", cache("plain", 64, eagle=True)),
    Deployment(
        "DeepSeek-V3.2, GLM-5; MTP, host tier",
        "B200",
        cache("plain", 64, eagle=True),
        has_host=True,
    ),
    Deployment("gpt-oss", "H200", cache("window", 1, 128)),
    Deployment("gpt-oss", "B200", cache("window", 64, 128)),
    Deployment("gpt-oss; host tier", "B200", cache("window", 64, 128), has_host=True),
    Deployment("Gemma 4", "H200", cache("window", 1, 1024)),
    Deployment("Gemma 4", "B200", cache("window", 64, 1024)),
    Deployment("Qwen3.5, Qwen3-Next", "H200", cache("mamba", 1)),
    Deployment("Qwen3.5, Qwen3-Next", "B200", cache("mamba", 64)),
    Deployment(
        "Qwen3.5, Qwen3-Next; host tier", "B200", cache("mamba", 64), has_host=True
    ),
]


def draw_family(dice: random.Random) -> str:
    return dice.choice(FAMILIES)


def draw_layout(name: str, dice: random.Random) -> Layout:
    """Returns the cache of the deployment with this title, or a made-up one of this family."""
    for deployment in DEPLOYMENTS:
        if deployment.title == name:
            return deployment.layout
    if name not in FAMILIES:
        raise ValueError(
            f"{name!r} is neither the title of an SGLang deployment nor one of {FAMILIES}"
        )
    page = dice.choice([1, 1, 4, 16, 32, 64, 128, 256])
    window = dice.choice([128, 128, 512, 1024])
    return cache(name, page, window, eagle=dice.random() < 0.25)


def draw_settings(layout: Layout, dice: random.Random) -> dict[str, object]:
    """Returns fields of `Scenario`. They replace those of the drawn traffic that SGLang lacks or cannot afford."""
    has_host = dice.random() < 0.5
    write_policies = ["write_through", "write_back", "write_through_selective"]
    settings: dict[str, object] = {
        "cache_tokens": dice.choice([14_000, 25_000, 60_000]),
        "step_tokens": dice.choice([512, 1024, 2048, 8192]),
        "overlapping_steps": dice.random() < 0.8,
        "tree_core": dice.choice(["rust", "rust", "python"]),
        "device_eviction": dice.choice(
            ["lru", "lru", "lru", "lfu", "slru", "priority"]
        ),
        "schedule_policy": dice.choice(["fcfs", "fcfs", "lpm"]),
        "mixed_chunks": dice.random() < 0.1,
        "retractions": dice.random() < 0.2,
        "event_format": "dynamo" if dice.random() < 0.15 else None,
        "host_size": dice.choice([1.2, 2, 2, 4]) if has_host else 0,
        "host_write_policy": dice.choices(write_policies, [2, 1, 1])[0],
        # A step of SGLang takes milliseconds, so a seed has few requests, and seldom long answers.
        "requests": 100,
        "clients": dice.choice([4, 8, 24]),
        "reasoning_tokens": 200 if dice.random() < 0.25 else 0,
        "images": False,
        "full_reports": 0,
        # SGLang's flush always clears both tiers.
        "resets": "device_and_host" if dice.random() < 0.2 else None,
    }
    if layout.of_kind("window"):
        settings["window_share"] = dice.choice([0.8, 0.8, 0.4])
    if layout.of_kind("mamba"):
        settings["mamba_states"] = dice.choice([24, 48, 120])
        strategy = dice.choice(["auto", "auto", "extra_buffer_lazy"])
        # SGLang refuses the lazy strategy without overlapping steps.
        if settings["overlapping_steps"]:
            settings["mamba_strategy"] = strategy
        settings["checkpoint_level"] = dice.choice([None, None, 3])
    # SGLang refuses snapshots with Dynamo's format.
    if not settings["event_format"]:
        settings["late_start"] = dice.choice([0, 5, 40])
        settings["outages"] = dice.choice([0, 0.01, 0.03])
    return settings
