"""Judges the answers of a run. Every match must equal the engine's own lookup, unless a row of `LIMITS` allows the error.

docs/reference/inexact-matches.md lists the same cases for users.
"""

import collections
from collections.abc import Callable
from dataclasses import dataclass

from fuzzer import sampling
from fuzzer.layouts import WINDOW_KINDS
from fuzzer.player import Answer, Run
from fuzzer.scenario import Scenario
from fuzzer.trace import Outage

TOO_SHORT = "too short"
TOO_LONG = "too long"
BEYOND_PAGES = "longer than the engine's pages"
# A rare error affects at most this share of a run's matches, or else at most this share of its reused tokens.
RARE_MATCHES = 0.05
RARE_TOKENS = 0.02
# The trust states in which a router believes a match. A stream is `pending` before its first batch.
BELIEVED = ("live", "pending")


@dataclass(frozen=True)
class Limit:
    name: str
    applies: Callable[[Scenario], object]
    direction: str
    # The doubt that such a match must have, if any.
    doubt: str | None = None
    # Whether such matches must be rare.
    rare: bool = False
    # Whether the part of the match on the device must still be exact.
    only_host: bool = False
    # A further condition on the run and the wrong answer.
    only_if: Callable[[Run, Answer], bool] | None = None
    engine: str = "vllm"


def has_small_windows(scenario):
    return bool(scenario.layout.small_groups(*WINDOW_KINDS))


def has_uneven_window(scenario):
    """Returns true if a window with small blocks covers, say, one and a half full-attention blocks."""
    full_block = scenario.layout.full_block
    return any(
        group.reach > full_block and group.reach % full_block
        for group in scenario.layout.small_groups(*WINDOW_KINDS)
    )


def is_hybrid(scenario):
    return len(scenario.layout.groups) > 1


def has_device_resets(scenario):
    return scenario.host_size and scenario.resets == "device"


def has_keys_on_host(scenario):
    return scenario.host_size and (scenario.salts or scenario.images)


def has_placeholders_on_host(scenario):
    return scenario.host_size and not scenario.self_describing_events


def has_small_states_without_hits(scenario):
    """Returns true if the events look like those of DCP, but vLLM's hits on the device end with whole blocks."""
    layout = scenario.layout
    return layout.small_groups("mamba") and not layout.has_partial_hits


def has_drafter(scenario):
    return scenario.layout.of_kind("drafter_window")


def has_small_states_on_host(scenario):
    return scenario.host_size and scenario.layout.small_groups("mamba")


def has_wider_windows_on_host(scenario):
    return scenario.layout.lookahead > 1 and has_small_windows_on_host(scenario)


def has_small_windows_on_host(scenario):
    return scenario.host_size and has_small_windows(scenario)


def only_looks_cached(_run, answer):
    """Returns true if the blocks of in_vllm/blind_spots.py explain an excess on the device."""
    return (
        answer.device_excess > 0
        and answer.device_tokens <= answer.query.apparent_tokens
    )


def ends_inside_a_block(run, answer):
    return answer.device_tokens % run.scenario.layout.full_block != 0


def is_unsampled(run, answer):
    """Returns true if the hit may end with a partial block of a prompt that the node had no reason to sample."""
    prompts = sampling.unsampled_prompts(run.scenario.layout, run.trace)
    return any(sampling.shares_hit(answer.query, prompt) for prompt in prompts)


# The first row that fits a wrong match counts.
# fmt: off
LIMITS = [
    Limit("no full attention", lambda s: not s.layout.full_block, TOO_SHORT, "unplaced_blocks"),
    Limit("a window that ends inside a full-attention block", has_uneven_window, TOO_SHORT, "unplaced_blocks"),
    Limit("unsampled hits inside a block", lambda s: s.layout.has_partial_hits, TOO_SHORT, "unplaced_blocks", only_if=is_unsampled),
    Limit("a drafter's window", has_drafter, TOO_SHORT, "unknown_groups"),
    Limit("a drafter's window", has_drafter, TOO_LONG, "hidden_states"),
    Limit("small Mamba blocks without DCP", has_small_states_without_hits, TOO_LONG, only_if=ends_inside_a_block),
    Limit("report mode `full`", lambda s: s.full_reports, TOO_LONG, "repeated_reports"),
    # That doubt comes only once two such requests have been close together.
    Limit("report mode `full`, before its doubt", lambda s: s.full_reports, TOO_LONG, only_if=only_looks_cached),
    Limit("a reset that leaves the host", has_device_resets, TOO_SHORT, "silent_clear", only_host=True),
    Limit("host events without tokens", has_placeholders_on_host, TOO_SHORT, "unplaced_blocks", rare=True, only_host=True),
    Limit("salts and images on the host", has_keys_on_host, TOO_SHORT, rare=True, only_host=True),
    Limit("small Mamba blocks on the host", has_small_states_on_host, TOO_SHORT, "unplaced_blocks", only_host=True),
    Limit("small window blocks on the host", has_small_windows_on_host, TOO_SHORT, rare=True, only_host=True),
    Limit("small window blocks on the host, with a long lookahead", has_wider_windows_on_host, TOO_LONG, only_host=True),
    Limit("windows and states on SGLang", is_hybrid, TOO_LONG, "hidden_states", engine="sglang"),
]
# fmt: on


@dataclass
class Fault:
    """One way in which a run has failed, with the answers that show it."""

    kind: str
    answers: list

    def __str__(self):
        return f"{len(self.answers)} {self.kind}"


def faults(run):
    """Returns the faults of a run; none if it has passed."""
    limits = [
        limit
        for limit in LIMITS
        if limit.engine == run.scenario.engine and limit.applies(run.scenario)
    ]
    by_kind = collections.defaultdict(list)
    excused = collections.defaultdict(list)
    for answer in run.answers:
        for direction in wrong_directions(answer):
            allowing = (
                limit for limit in limits if allows(limit, run, direction, answer)
            )
            if limit := next(allowing, None):
                excused[limit].append(answer)
            else:
                by_kind[direction].append(answer)
    for limit, answers in excused.items():
        if limit.rare and not is_rare(answers, run):
            by_kind[f"{limit.direction}, which is too many for {limit.name}"] = answers
    by_kind |= trust_faults(run, limits)
    if run.scenario.engine == "sglang":
        by_kind |= sglang_faults(run)
    return [Fault(kind, answers) for kind, answers in by_kind.items() if answers]


def is_rare(wrong, run):
    tokens = sum(max(abs(answer.excess), abs(answer.device_excess)) for answer in wrong)
    reused = sum(answer.query.reused_tokens for answer in run.answers)
    return (
        len(wrong) <= RARE_MATCHES * len(run.answers) or tokens <= RARE_TOKENS * reused
    )


def wrong_directions(answer):
    excesses = answer.excess, answer.device_excess
    return sorted({direction_of(excess) for excess in excesses if excess})


def direction_of(excess):
    return TOO_LONG if excess > 0 else TOO_SHORT


def allows(limit, run, direction, answer):
    device_excess = answer.device_excess
    is_wrong_on_device = device_excess and direction_of(device_excess) == direction
    if limit.direction != direction or limit.only_host and is_wrong_on_device:
        return False
    if limit.only_if and not limit.only_if(run, answer):
        return False
    # Doubts refer to the whole match, and not to its part on the device.
    return limit.doubt is None or limit.doubt in answer.doubts or not answer.excess


def trust_faults(run, limits):
    """Checks that a stream raises an alarm if it is useless, and none if its blocks can be placed."""
    answers = run.answers
    general = [limit for limit in limits if not limit.only_host and not limit.only_if]
    if any(limit.doubt == "unplaced_blocks" for limit in general):
        reused = sum(answer.query.reused_tokens for answer in answers)
        is_useless = reused > 0 and not any(answer.matched_tokens for answer in answers)
        is_believed = all(answer.state in BELIEVED for answer in answers)
        # A pure Mamba model keeps about one block of a prompt, and the alarm needs 64 blocks.
        has_few_blocks = all(
            group.kind == "mamba" for group in run.scenario.layout.groups
        )
        is_silent = is_useless and is_believed and not has_few_blocks
        return {"always 0, and live": answers if is_silent else []}
    found = {"not live": [answer for answer in answers if answer.state not in BELIEVED]}
    if has_small_windows(run.scenario) and not run.scenario.host_size:
        found["with the doubt unplaced_blocks"] = [
            answer for answer in answers if "unplaced_blocks" in answer.doubts
        ]
    return found


def lists_removed_pages(run):
    """Returns true if a snapshot may list host pages of a hybrid that SGLang has announced twice and removed once."""
    has_snapshot = any(isinstance(step, Outage) for step in run.trace.steps)
    return has_snapshot and run.scenario.host_size and is_hybrid(run.scenario)


def sglang_faults(run):
    """Checks that a match is as long as SGLang's pages, also if states are missing, and has no needless doubt."""
    answers = run.answers
    beyond = [answer for answer in answers if answer.excess_over_pages > 0]
    if lists_removed_pages(run):
        beyond = [
            answer for answer in beyond if answer.matched_tokens == answer.device_tokens
        ]
    found = {
        BEYOND_PAGES: beyond,
        "shorter than the engine's pages": [
            answer for answer in answers if answer.excess_over_pages < 0
        ],
    }
    needless = ["silent_clear"]
    if not is_hybrid(run.scenario):
        needless.append("hidden_states")
    for doubt in needless:
        found[f"with the doubt {doubt}"] = [
            answer for answer in answers if doubt in answer.doubts
        ]
    return found


def describe_failure(run, found):
    """Returns the lines for a run with faults."""
    scenario = run.scenario
    return (
        f"seed {scenario.seed} ({scenario.layout_name}): of {len(run.answers)} matches, {', '.join(map(str, found))}\n"
        f"    to shrink it: testing/e2e/python -m fuzzer shrink {scenario.arguments}"
    )
