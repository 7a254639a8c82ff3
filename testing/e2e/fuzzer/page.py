"""Measures the real deployments, and renders the tables of docs/engines/models.md."""

import itertools
import shlex

from fuzzer import sglang_draws
from fuzzer.layouts import deployments, real_layout
from fuzzer.scenario import draw, plain_settings

# vLLM's defaults on a large GPU, and no host tier.
SETTINGS = {
    "step_tokens": 8192,
    "overlapping_steps": True,
    "retention_blocks": 0,
    "shared_prefix_checkpoints": False,
    "host_size": 0,
    "full_reports": 0,
    "resets": None,
    "requests": 120,
}
# The tokens of the system prompt and of the cache in each run. The last system prompt is longer than a step, and than
# the chunks of Llama 4.
SIZES = [(40, 60_000), (200, 14_000), (700, 400_000), (9000, 14_000)]
# SGLang's defaults, with small pools. Its errors depend on states, so the traffic has turns that omit the reasoning.
SGLANG_SETTINGS = plain_settings() | {
    "cache_tokens": 60_000,
    "mamba_states": 80,
    "requests": 200,
    "clients": 8,
    "system_tokens": 700,
    "reasoning_tokens": 200,
}
GROUP_NAMES = {
    "full": "full",
    "mla": "full",
    "window": "window",
    "window_mla": "window",
    "drafter_window": "drafter",
    "chunked": "chunked",
    "mamba": "Mamba",
}


def scenarios():
    """Returns the runs to measure. Deployments with equal layouts share theirs."""
    titles = {deployment.layout: deployment.title for deployment in deployments()}
    return [
        draw(
            seed,
            layout=title,
            system_tokens=system,
            cache_tokens=cache,
            closing_tokens=300 if layout.has_partial_hits else 0,
            **SETTINGS,
        )
        for layout, title in titles.items()
        for seed, (system, cache) in enumerate(SIZES)
    ]


def table(runs):
    """Returns the table as Markdown. Fails if a deployment's `exact_as` is missing or wrong."""
    answers = {}
    for run in runs:
        answers.setdefault(run.scenario.layout, []).extend(run.answers)
    lines = [
        "| deployment | GPU | flags | tokens per block | matches |",
        "| --- | --- | --- | --- | --- |",
    ]
    for deployment in sorted(deployments(), key=lambda each: each.name.lower()):
        verdict = describe_matches(deployment, answers)
        cells = [
            deployment.name + ("\\*" if is_approximate(deployment) else ""),
            deployment.gpu,
            f"`{deployment.flags}`" if deployment.flags else "",
            describe_groups(deployment.layout),
            verdict,
        ]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def sglang_scenarios():
    """Returns one run to measure for each of SGLang's deployments."""
    return [
        draw(
            0,
            "sglang",
            layout=deployment.title,
            **SGLANG_SETTINGS | {"host_size": 2 if deployment.has_host else 0},
        )
        for deployment in sglang_draws.DEPLOYMENTS
    ]


def sglang_table(runs):
    """Returns the table for the runs of `sglang_scenarios`, as Markdown."""
    lines = [
        "| models | GPU | cache | tokens per page | matches |",
        "| --- | --- | --- | --- | --- |",
    ]
    for deployment, run in zip(sglang_draws.DEPLOYMENTS, runs, strict=True):
        errors = describe_errors(run.answers)
        cells = [
            deployment.models,
            deployment.gpu,
            describe_cache(deployment.layout),
            str(deployment.layout.full_block),
            f"**{errors}**" if errors else "exact",
        ]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def describe_cache(layout):
    if windows := layout.of_kind("window"):
        return f"window of {windows[0].reach:,}"
    return "Mamba" if layout.of_kind("mamba") else "plain"


def describe_matches(deployment, answers):
    """`answers` has those of each layout."""
    errors = describe_errors(answers[deployment.layout])
    # The runs have passed the verdict, which allows such a layout only the errors of prompts that were not sampled.
    if deployment.layout.has_partial_hits:
        return "exact if sampled"
    if not errors:
        return "exact"
    assert deployment.exact_as, f"{deployment.title} needs `exact_as`: {errors}"
    exact = real_layout(deployment.exact_as)
    assert not describe_errors(answers[exact]), f"{deployment.exact_as} is not exact"
    flags = next(
        each.flags for each in deployments() if each.name == deployment.exact_as
    )
    return f"**{errors}**; exact {flag_changes(deployment.flags, flags)}"


def is_approximate(deployment):
    """Returns true if the model's configuration is not the published file."""
    return "transformers:" in deployment.config or "+" in deployment.config


def describe_errors(answers):
    """Returns the errors as shares of the tokens that vLLM reused; an empty text if there are none."""
    reused = sum(answer.query.reused_tokens for answer in answers)
    assert reused, "vLLM has reused nothing, so the runs prove nothing"
    excesses = [answer.excess for answer in answers]
    errors = {
        "too short": -sum(excess for excess in excesses if excess < 0),
        "too long": sum(excess for excess in excesses if excess > 0),
    }
    return ", ".join(
        f"{100 * tokens / reused:.1f} % {direction}"
        for direction, tokens in errors.items()
        if tokens
    )


def describe_groups(layout):
    sizes = {}
    for group in layout.groups:
        if name := GROUP_NAMES.get(group.kind):
            block = layout.full_block if name == "full" else group.block
            sizes.setdefault(name, set()).add(block)
    return "; ".join(
        f"{name} {', '.join(f'{block:,}' for block in sorted(blocks))}"
        for name, blocks in sorted(sizes.items(), key=lambda item: item[0] != "full")
    )


def flag_changes(flags, exact_flags):
    own = flags_with_values(flags)
    others = flags_with_values(exact_flags)
    changes = {
        "with": [f"`{flag}`" for flag in others if flag not in own],
        "without": [f"`{flag}`" for flag in own if flag not in others],
    }
    return ", ".join(
        f"{word} {' and '.join(listed)}" for word, listed in changes.items() if listed
    )


def flags_with_values(flags):
    words = shlex.split(flags)
    starts = [at for at, word in enumerate(words) if word.startswith("-")]
    ranges = itertools.pairwise([*starts, len(words)])
    return [shlex.join(words[start:end]) for start, end in ranges]
