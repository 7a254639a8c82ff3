"""Measures the real deployments, and renders the table of docs/engines/models.md."""

import itertools
import shlex

from fuzzer.layouts import deployments, real_layout
from fuzzer.scenario import draw
from fuzzer.verdict import RARE_MATCHES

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
        draw(seed, layout=title, system_tokens=system, cache_tokens=cache, **SETTINGS)
        for title in titles.values()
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


def describe_matches(deployment, answers):
    """`answers` has those of each layout."""
    own = answers[deployment.layout]
    errors = describe_errors(own)
    if not errors:
        return "exact"
    if not deployment.exact_as:
        wrong = [answer for answer in own if answer.excess]
        is_rarely_long = len(wrong) < RARE_MATCHES * len(own) and "short" not in errors
        assert is_rarely_long, f"{deployment.title} needs `exact_as`: {errors}"
        return f"nearly exact: {len(wrong)} of {len(own)} too long"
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
