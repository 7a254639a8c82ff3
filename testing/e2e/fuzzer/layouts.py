"""KV-cache layouts: those of real deployments, and made-up ones."""

import functools
import json
from dataclasses import dataclass
from pathlib import Path

# in_vllm/plan.py writes the field `layout` of each deployment.
DEPLOYMENTS_FILE = Path(__file__).with_name("deployments.json")
FULL_KINDS = ("full", "mla")
WINDOW_KINDS = ("window", "window_mla", "drafter_window")
# Events do not state the chunk of local attention. kvindex assumes that of Llama 4, the only model with such layers.
ATTENTION_CHUNK = 8192


@dataclass(frozen=True)
class Group:
    """A KV-cache group. The plugin's layouts.py has all kinds."""

    kind: str
    # Tokens per block.
    block: int
    # Tokens of the sliding window, or of a chunk of local attention.
    reach: int = 0


@dataclass(frozen=True)
class Layout:
    """What vLLM's planner makes of a model and its flags."""

    groups: tuple[Group, ...]
    # Decode context parallelism, which makes attention blocks this many times as large.
    dcp: int = 1
    # `--prefix-match-unit`.
    match_unit: int | None = None
    # Speculative tokens, and the tokens after a block that its hash covers.
    drafts: int = 0
    lookahead: int = 0

    @classmethod
    def from_json(cls, fields):
        groups = tuple(Group(*group) for group in fields["groups"])
        return cls(**fields | {"groups": groups})

    def of_kind(self, *kinds):
        return [group for group in self.groups if group.kind in kinds]

    @property
    def full_block(self):
        """Tokens per block of full attention; 0 if the model has none."""
        blocks = [group.block for group in self.of_kind(*FULL_KINDS)]
        return self.dcp * max(blocks, default=0)

    @property
    def largest_block(self):
        return max(self.full_block, *(group.block for group in self.groups))

    @property
    def has_partial_hits(self):
        """Whether a hit can end inside a full-attention block."""
        return bool((self.match_unit or self.dcp > 1) and self.of_kind("mamba"))

    def small_groups(self, *kinds):
        """Returns the groups of these kinds whose blocks are smaller than those of full attention."""
        groups = self.of_kind(*kinds)
        return [group for group in groups if group.block < self.full_block]


@dataclass(frozen=True)
class Deployment:
    """A real model with flags of `vllm serve`, on one kind of GPU."""

    name: str
    gpu: str
    config: str
    flags: str
    layout: Layout
    # The name of a deployment that has other flags, and is exact. Only for those that are not.
    exact_as: str | None = None

    @property
    def title(self):
        return f"{self.name} on {self.gpu}"


@functools.cache
def deployments():
    rows = json.loads(DEPLOYMENTS_FILE.read_text())["deployments"]
    return [
        Deployment(**row | {"layout": Layout.from_json(row["layout"])}) for row in rows
    ]


def real_layout(name):
    """Returns the layout of the first deployment with this name or title; None if there is none."""
    found = (each for each in deployments() if name in (each.name, each.title))
    return next((deployment.layout for deployment in found), None)


# The families of made-up layouts, and how often a seed draws each.
FAMILIES = {
    "full": 4,
    "window": 4,
    "small windows": 2,
    "large windows": 0.5,
    "uneven window": 0.5,
    "only window": 0.5,
    "chunked": 0.5,
    "mamba": 5,
    "small mamba": 1,
    "only mamba": 0.3,
}


def made_up_layout(family, dice):
    groups = made_up_groups(family, dice)
    if dice.random() < 0.4:
        groups.reverse()
    drafts = dice.choice([1, 3]) if dice.random() < 0.25 else 0
    lookahead = dice.choice([1, 1, drafts]) if drafts else 0
    has_partial_blocks = family == "mamba" and dice.random() < 0.15
    return Layout(
        tuple(groups),
        match_unit=16 if has_partial_blocks else None,
        drafts=drafts,
        lookahead=lookahead,
    )


def made_up_groups(family, dice):
    small = dice.choice([16, 16, 32, 64])
    large = dice.choice([272, 528, 784])
    window = dice.choice([256, 512, 1024])
    full = dice.choice(["full", "full", "mla"])
    copies = dice.choice([1, 1, 3])
    match family:
        case "full":
            return [Group(full, small)]
        case "window":
            return [Group("window", small, window)] * copies + [Group(full, small)]
        case "small windows":
            factor = dice.choice([2, 4])
            windows = [Group("window", small, window)] * copies
            return [*windows, Group(full, factor * small)]
        case "large windows":
            return [Group("window", 2 * small, window), Group(full, small)]
        case "uneven window":
            return [Group("window", small, 3 * small), Group(full, 2 * small)]
        case "only window":
            return [Group("window", small, 4 * window)]
        case "chunked":
            chunked = [Group("chunked", small, ATTENTION_CHUNK)] * copies
            return [*chunked, Group(full, small)]
        case "mamba":
            return [Group("mamba", large)] * copies + [Group(full, large)]
        case "small mamba":
            return [Group("mamba", large)] * copies + [Group(full, 2 * large)]
        case "only mamba":
            return [Group("mamba", large)]
    raise ValueError(
        f"{family!r} is neither a deployment in {DEPLOYMENTS_FILE.name} nor one of {list(FAMILIES)}"
    )
