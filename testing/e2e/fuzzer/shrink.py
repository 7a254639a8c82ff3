"""Removes settings and requests from a failing scenario while its fault remains, and tells what is left."""

from dataclasses import replace

import msgpack

from fuzzer import verdict
from fuzzer.scenario import plain_settings
from fuzzer.trace import Outage, Query

# Requests are removed in at most this many pieces at a time, because each try takes about a second.
MAX_PIECES = 32


def shrink(player, run):
    """Returns a simpler run with the first fault of `run`."""
    kind = verdict.faults(run)[0].kind

    def first_failing(scenarios):
        runs = list(player.play(scenarios))
        kinds = ({fault.kind for fault in verdict.faults(each)} for each in runs)
        return next(
            (each for each, found in zip(runs, kinds, strict=True) if kind in found),
            None,
        )

    for simplify in fewer_requests, plainer_settings, fewer_requests, skipped_requests:
        while simpler := first_failing(simplify(run.scenario)):
            run = simpler
    return run


def fewer_requests(scenario):
    counts = [2, 5, 12, 30, 60, 120]
    fewer = [count for count in counts if count < scenario.requests]
    return [replace(scenario, requests=count) for count in fewer]


def plainer_settings(scenario):
    """Returns scenarios with all, with half, or with one of the unusual settings at their defaults."""
    defaults = plain_settings()
    names = [name for name in scenario.unusual_settings() if name != "requests"]
    half = len(names) // 2
    choices = [names, names[:half], names[half:], *([name] for name in names)]
    simpler = [
        replace(scenario, **{name: defaults[name] for name in chosen})
        for chosen in choices
        if chosen
    ]
    if scenario.layout.drafts:
        layout = replace(scenario.layout, drafts=0, lookahead=0)
        simpler.append(replace(scenario, layout=layout))
    return simpler


def skipped_requests(scenario):
    """Returns scenarios without some of the requests, those that leave out most first."""
    kept = sorted(set(range(scenario.requests)) - scenario.skipped)
    simpler = []
    size = len(kept) // 2
    while size and len(simpler) + len(kept) // size <= MAX_PIECES:
        for start in range(0, len(kept), size):
            skipped = scenario.skipped | set(kept[start : start + size])
            simpler.append(replace(scenario, skipped=skipped))
        size //= 2
    return simpler


def story(run):
    """Yields a line for each query and each event, up to the first fault. Blocks are numbered as they appear."""
    scenario = run.scenario
    settings = scenario.unusual_settings()
    settings.pop("skipped", None)
    yield str(scenario.layout)
    yield str(settings)
    fault = verdict.faults(run)[0]
    answers = iter(run.answers)
    numbers = {}
    for step in run.trace.steps:
        if isinstance(step, bytes):
            yield from describe_batch(step, numbers)
        if isinstance(step, Outage):
            yield f"{step.lost_batches} batches are lost, and the node gets this snapshot:"
            for _, chunk in step.snapshot:
                yield from describe_batch(chunk, numbers)
        if not isinstance(step, Query):
            continue
        answer = next(answers)
        yield describe_answer(answer)
        if answer is fault.answers[0]:
            yield f"This match is {fault.kind}."
            return


def describe_answer(answer):
    query = answer.query
    return (
        f"{query.name}, {len(query.prompt.tokens)} tokens: "
        f"the engine reuses {query.reused_tokens} ({query.device_tokens} on the device), "
        f"and kvindex matches {answer.matched_tokens} ({answer.device_tokens}), "
        f"{' '.join([answer.state, *sorted(answer.doubts)])}"
    )


def describe_batch(payload, numbers):
    """Yields a line for each store, and one for consecutive removals from a tier and group."""

    def number(block):
        return numbers.setdefault(block, len(numbers) + 1)

    lines = []
    for event in msgpack.unpackb(payload)[1]:
        title = f"{event['type']} {event.get('medium', '')} group {event.get('group_idx', '-')}"
        if "token_ids" in event:
            parent = event["parent_block_hash"]
            title += (
                f", {len(event['token_ids'])} tokens in blocks of {event['block_size']}"
            )
            title += f" below {number(parent)}" if parent else ""
        blocks = [number(block) for block in event.get("block_hashes", [])]
        if lines and lines[-1][0] == title and "token_ids" not in event:
            lines[-1][1].extend(blocks)
        else:
            lines.append((title, blocks))
    for position, (title, blocks) in enumerate(lines):
        shown = blocks if len(blocks) <= 6 else [*blocks[:2], "…", *blocks[-2:]]
        marker = "  batch" if position == 0 else ""
        yield f"{marker:8}{title}: {' '.join(map(str, shown))}"
