"""Renders benchmark results. Without a file, updates the plots and the marked tables of the pages."""

import argparse
import json
import math
import re
import sys
import tomllib
from html import escape
from itertools import groupby
from pathlib import Path

BENCH = Path(__file__).parent
ROUTER_BENCH = BENCH.parent / "router/bench"
SUMMARY = BENCH.parent / "docs/benchmarks.md"
# The other page with tables of `SUMMARY_TABLES`.
GUIDE = BENCH.parent / "docs/do-you-need-an-index.md"
TARGETS = BENCH / "targets.md"
AGENT_TRACE = "agent-sessions-a"
LINKS = ("400 Gbit/s", "100 Gbit/s", "25 Gbit/s")
INTERVAL_COLUMNS = ("", " (low)", " (high)")
MARKED = re.compile(
    r"(?P<mark><!-- (?P<file>\S+\.json): (?P<name>[^\n]+?) -->).*?<!-- end -->", re.S
)
MARKED_TARGETS = re.compile(r"(?<=<!-- targets.toml -->).*?(?=<!-- end -->)", re.S)
MARKED_OUTPUT = re.compile(r"(?<=<!-- real-model.txt -->).*?(?=<!-- end -->)", re.S)
MARKED_SUMMARY = re.compile(
    r"(?P<mark><!-- summary: (?P<name>[^\n]+?) -->).*?<!-- end -->", re.S
)


def format_results(conditions, tables):
    """Returns results as the crate in output/ prints them, with one row per line."""
    encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False).encode
    body = ",\n".join(
        f"{encode(name)}: [\n" + ",\n".join(map(encode, rows)) + "\n]"
        for name, rows in tables.items()
    )
    return f'{{"conditions": {encode(conditions)}, "tables": {{\n{body}\n}}}}'


def print_results(conditions, tables):
    print(format_results(conditions, tables))


def find_in_benchmarks(pattern):
    """Returns the matching paths in the folders of all benchmarks, the index's and the router's."""
    return [*BENCH.glob(f"*/{pattern}"), *ROUTER_BENCH.glob(f"*/{pattern}")]


def result_path(file):
    """Returns the path of a result file. Its name is unique among all benchmarks."""
    [path] = find_in_benchmarks(f"results/{file}")
    return path


def load(file):
    return json.loads(result_path(file).read_text())


def show(value):
    """Returns a value as text. Fractions keep three significant digits and at most three decimals."""
    if value is None:
        return "–"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:.0f}" if abs(value) >= 100 else f"{round(value, 3) or 0:.3g}"
    return str(value)


def cells(row):
    """Yields headings and texts. The columns `x`, `x (a)` and `x (b)` share the cell `x (a, b)`."""
    for name, columns in groupby(row, lambda column: column.partition(" (")[0]):
        first, *details = columns
        heading = first
        text = show(row[first])
        if details:
            heading += f" ({', '.join(column.removeprefix(name).strip(' ()') for column in details)})"
        if details and row[first] is not None:
            text += f" ({', '.join(show(row[column]) for column in details)})"
        yield heading, "**no**" if (heading, text) == ("reached", "no") else text


def table(rows):
    """Returns a Markdown table without the columns that have no values."""
    columns = [
        column for column in rows[0] if any(row[column] is not None for row in rows)
    ]
    texts = [dict(cells({column: row[column] for column in columns})) for row in rows]
    lines = [texts[0].keys(), ["---"] * len(texts[0]), *(row.values() for row in texts)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def render(results, name):
    if name == "conditions":
        return table(
            [{"condition": key, "value": text} for key, text in cells(results[name])]
        )
    return table(results["tables"][name])


def fill(marked):
    return f"{marked['mark']}\n\n{render(load(marked['file']), marked['name'])}\n\n<!-- end -->"


def selected_values(source):
    """Returns the values that a source of targets.toml selects."""
    tables = load(source["file"])["tables"]
    values = [
        row[source["column"]]
        for name in source["tables"]
        for row in tables[name]
        if all(row[column] in wanted for column, wanted in source["where"].items())
    ]
    if not values:
        raise LookupError(f"no result has the rows of {source}; update targets.toml")
    return values


def target_row(target):
    """Compares a target with its worst value. It has no result if a value is missing."""
    sources = target["source"]
    values = [value for source in sources for value in selected_values(source)]
    worst = None if None in values else max(values)
    benchmark = result_path(sources[0]["file"]).parents[1].name
    return {
        "figure": target["figure"],
        "measured": f"[{show(worst)}]({benchmark}/README.md)",
        "at most": target["at_most"],
        "reached": None if worst is None else worst <= target["at_most"],
        "reason": target["reason"],
    }


def targets_table():
    targets = tomllib.loads((BENCH / "targets.toml").read_text())["target"]
    return table([target_row(target) for target in targets])


def find_row(file, name, wanted):
    """Returns the one row of a table that has the wanted values."""
    [row] = [row for row in load(file)["tables"][name] if wanted.items() <= row.items()]
    return row


def index_figure(trace, name):
    """Returns the row of the comparison of indexes whose figure has this name, without its unit."""
    rows = load("indexes.json")["tables"]["figures"]
    [row] = [
        row
        for row in rows
        if row["trace"] == trace and row["figure"].startswith(f"{name},")
    ]
    return row


def overview_rows():
    def row(part, figure, peer, *ratios):
        low, high = (f"{ratio:.2f}" for ratio in (min(ratios), max(ratios)))
        ratio = low if low == high else f"{low} to {high}"
        return {
            "part": part,
            "figure": figure,
            "compared with": peer,
            "kvindex ÷ that": f"{ratio} ×",
        }

    index = "[index](#how-does-the-index-compare-with-others)"
    for name, figure in [
        ("query", "time of a query"),
        ("all events", "CPU time for events"),
        ("memory", "memory"),
    ]:
        ratios = [
            index_figure(trace, name)["kvindex ÷ SMG"] for trace in ("chat", "agents")
        ]
        yield row(index, figure, "SMG's `kv-index` 2.0", *ratios)

    service = "[service](#how-large-a-fleet-does-one-node-hold)"
    for nodes, title in (
        ("one node", "a single node"),
        ("three nodes", "the busiest node of three"),
    ):
        result = find_row(
            "paced-ingest.json", "paced engines", {"nodes": nodes, "engines": 64}
        )
        figure = f"CPU time for the events of 64 engines, {title}"
        yield row(service, figure, "Dynamo's indexer", result["÷ Dynamo"])
    result = find_row("json-queries.json", "queries", {"tokens": 100_000})
    figure = "CPU time of a JSON query with 100,000 tokens"
    yield row(service, figure, "Dynamo's indexer", result["÷ Dynamo"])

    router = "[router](#will-my-ttft-be-lower)"
    arena = load("arena.json")["tables"]
    for name, peer in (
        ("round robin", "round robin"),
        ("best peer", "the best other router"),
    ):
        ratios = [result["TTFT ÷ peer"] for result in arena[name]]
        yield row(router, "mean TTFT, on six loads", peer, *ratios)


def capacity_rows():
    """Returns the engines that each way of routing needs, where the example needs 1, by the size of the fleet."""
    traces = {
        AGENT_TRACE: "coding agents",
        "mooncake-conversation": "chat",
        "mooncake-synthetic": "synthetic",
    }
    routers = [
        "hashing",
        "sticky table",
        "kvindex's router",
        "kvindex's router without events",
    ]
    results = load("routing-capacity.json")["tables"]["engines needed"]
    for trace, name in traces.items():
        for has_host_tier in False, True:
            fleets = [
                result
                for result in results
                if result["trace"] == trace and result["host tier"] == has_host_tier
            ]
            row = {"trace": name, "host tier": has_host_tier}
            for router in routers:
                row[router] = " / ".join(f"{fleet[router]:.2f}" for fleet in fleets)
            yield row


def replica_rows():
    situations = {
        "chats with session ids": "agents, steady",
        "the same with tight caches": "agents with tight caches, steady",
        "RAG on shared documents": "shared documents, steady",
    }
    # Maps each title to the router's name in the results.
    routers = {
        "one SMG, a router that remembers": "one SMG",
        "4 SMGs that share nothing": "4 SMGs",
        "4 SMGs that share their memory (SMG's mesh)": "4 SMGs with their mesh",
        "4 Envoys that hash a key": "4 Envoys that hash a key",
        "4 HAProxies that share a sticky table": "4 HAProxies with a sticky table",
        "**4 example routers that query kvindex**": "4 example routers on Match",
        "4 kvindex routers": "4 kvindex routers",
        "4 kvindex routers, without events": "4 kvindex routers, no events",
    }
    for title, router in routers.items():
        row = {"hit rate, and mean TTFT": title}
        for column, situation in situations.items():
            if "tight" in column and router.startswith("4 kvindex routers"):
                # The paired runs have these figures, on other seeds.
                row[column] = None
                continue
            result = find_row("replicas.json", situation, {"router": router})
            row[column] = (
                f"{result['hit rate, %']:.0f} %, {result['mean TTFT, s']:.2f} s"
            )
        yield row


def paired_rows():
    comparisons = {
        "long": ("long conversations of agents", "a shared sticky table"),
        "tight": ("chats with tight caches", "kvindex's routers without events"),
    }
    for name, (title, rival_title) in comparisons.items():
        own, rival = load("paired.json")["tables"][f"{name}: routers"]
        ratio = find_row("paired.json", f"{name}: ratios", {"figure": "mean TTFT"})
        centre, low, high = (ratio[f"router ÷ rival{end}"] for end in INTERVAL_COLUMNS)
        yield {
            "load": title,
            "rival": rival_title,
            **{
                column: f"{row['hit rate, %']:.0f} %, {row['mean TTFT, ms']:.0f} ms"
                for column, row in (("its hit rate and TTFT", rival), ("kvindex", own))
            },
            "mean TTFT ÷ the rival's": f"{centre:.2f} ({low:.2f} to {high:.2f})",
        }


def index_rows():
    for result in load("indexes.json")["tables"]["figures"]:
        columns = "trace", "figure", "kvindex", "SMG", "Dynamo"
        yield {column: result[column] for column in columns}


def first_token_rows():
    def seconds(load, router):
        row = find_row("arena.json", "routers", {"load": load, "router": router})
        return f"{row['mean, s']:.2f} s"

    def ratio(row):
        centre, low, high = (row[f"TTFT ÷ peer{end}"] for end in INTERVAL_COLUMNS)
        return f"{centre:.2f} ({low:.2f} to {high:.2f}): {row['result']}"

    for best in load("arena.json")["tables"]["best peer"]:
        name = best["load"]
        yield {
            "load": name,
            "round robin": seconds(name, "round robin"),
            "best other router": f"{seconds(name, best['peer'])} ({best['peer']})",
            "kvindex": seconds(name, "kvindex"),
            "÷ round robin": ratio(
                find_row("arena.json", "round robin", {"load": name})
            ),
            "÷ best other router": ratio(best),
        }


def policy_rows():
    rows = load("routing-scenarios.json")["tables"]["policies"]
    for row in sorted(rows, key=lambda row: row["mean TTFT"]):
        yield {
            "policy": row["policy"],
            "mean TTFT, in the median scenario": f"{row['mean TTFT']:.2f} ×",
            "its 99th percentile": f"{row['p99 TTFT']:.2f} ×",
            "mean TTFT, geometric mean of all": f"{row['geometric mean TTFT']:.2f} ×",
            "scenarios lost": f"{row['lost']} of {row['of']}",
        }


def pull_rows():
    traces = {
        "agent-sessions-a": "coding agents",
        "mooncake-conversation": "chat",
        "mooncake-synthetic": "synthetic",
    }
    titles = {f"{trace} A L": title for trace, title in traces.items()}
    for file in ("routing-pulls.json", "routing-pulls-large.json"):
        for result in load(file)["tables"]["cells"]:
            if result["cell"] not in titles:
                continue
            seconds = result["without pulls, s"]
            row = {
                "trace": titles[result["cell"]],
                "engines": str(load(file)["conditions"]["engines"]),
                "without pulls": f"{seconds:.2f} s",
            }
            for link in LINKS:
                row[link] = f"{result[link] * seconds:.2f} s ({result[link]:.2f} ×)"
            yield row


def drain_rows():
    for result in load("routing-pulls-drains.json")["tables"]["changes"]:
        row = {"change": result["change"]}
        for column in ("without pulls", *LINKS):
            row[column] = f"{result[f'{column} (mean)']:.2f} s"
        yield row


def gateway_rows():
    gateways = {
        "envoy": "Envoy alone, with round robin",
        "smg": "SMG",
        "one-command": "kvindex's router with its embedded node",
        "router": "kvindex's router and a separate node",
        "picker": "kvindex's picker and node, with Envoy",
    }
    loads = {"short-chat": "short chat", "turn-400kB": "long turn"}
    for gateway, title in gateways.items():
        row = {"through": title}
        for name, load_title in loads.items():
            result = find_row("gateway-cost.json", name, {"gateway": gateway})
            row[f"{load_title}: delay"] = f"{result['added latency, ms']:.1f} ms"
            row[f"{load_title}: CPU"] = f"{result['CPU in all, µs'] / 1000:.1f} ms"
        yield row


def fault_rows():
    for row in load("routing-faults.json")["tables"]["one fault"]:
        if row["fault"] != "none":
            yield {
                "fault": row["fault"],
                "requests": f"{row['requests']:,}",
                "failed with a plain balancer": f"{row['failed by the balancer']:,}",
                "failed with kvindex": f"{row['failed by kvindex']:,}",
            }


def schedule_rows():
    models = {
        "plain": "full attention",
        "window (gpt-oss)": "one sliding window (gpt-oss)",
        "windows (Gemma 3)": "five sliding windows (Gemma 3)",
        "Mamba": "Mamba layers",
    }
    for model, title in models.items():
        row = {"model with": title}
        for engines in (64, 1000, 4000):
            wanted = {"model": model, "engines": engines, "prefixes": "different"}
            result = find_row("node-cost.json", "Schedule", wanted)
            row[f"{engines:,} engines"] = f"{result['µs'] / 1000:.1f} ms"
        yield row


# The tables of the page for users, by the names in its marks.
SUMMARY_TABLES = {
    "overview": overview_rows,
    "capacity": capacity_rows,
    "replicas": replica_rows,
    "paired": paired_rows,
    "indexes": index_rows,
    "first token": first_token_rows,
    "policies": policy_rows,
    "pulls": pull_rows,
    "drains": drain_rows,
    "gateways": gateway_rows,
    "faults": fault_rows,
    "schedule": schedule_rows,
}


def fill_summary(marked):
    rows = list(SUMMARY_TABLES[marked["name"]]())
    return f"{marked['mark']}\n\n{table(rows)}\n\n<!-- end -->"


def svg(width, height, font_size, parts):
    size = f'width="{width}" height="{height}"'
    font = f'font-family="sans-serif" font-size="{font_size}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" {size} {font}>'
    return "\n".join([head, box(0, 0, width, height, "#fff"), *parts, "</svg>\n"])


def label(x, y, text, anchor="start"):
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}">{escape(text)}</text>'


def box(x, y, width, height, colour):
    return f'<rect x="{x}" y="{y}" width="{width}" height="{height}" fill="{colour}"/>'


def arena_plot(rows):
    """Returns an SVG with a panel for each load, which has a bar for each router. Each panel has its own scale."""
    loads = list(dict.fromkeys(row["load"] for row in rows))
    routers = sorted({row["router"] for row in rows})
    columns = 3
    names_width = 140
    panel_width = 220
    panel_height = 40 + 24 * len(routers)
    longest_bar = 155

    title = "Mean time to first token of real vLLM servers. Thin lines span the seeds."
    parts = [label(10, 22, title)]
    for number, load in enumerate(loads):
        line, column = divmod(number, columns)
        x = names_width + panel_width * column
        y = 60 + panel_height * line
        tops = {router: y + 24 * place for place, router in enumerate(routers)}
        if column == 0:
            parts += [
                label(x - 10, top + 14, name, "end") for name, top in tops.items()
            ]
        of_load = [row for row in rows if row["load"] == load]
        longest = max(row["mean, s (max)"] for row in of_load)
        parts.append(label(x, y - 10, load))
        for row in of_load:
            parts += arena_bar(row, x, tops[row["router"]], longest_bar / longest)
    height = 30 + panel_height * math.ceil(len(loads) / columns)
    return svg(names_width + panel_width * columns, height, 13, parts)


def arena_bar(row, x, y, pixels_per_second):
    """Yields a router's bar, the line across the range of its seeds, and its mean as text."""
    colour = "#0969da" if "kvindex" in row["router"] else "#afb8c1"
    start = round(row["mean, s (min)"] * pixels_per_second)
    end = round(row["mean, s (max)"] * pixels_per_second)
    yield box(x, y, round(row["mean, s"] * pixels_per_second), 18, colour)
    yield box(x + start, y + 8, end - start, 2, "#1f2328")
    yield label(x + end + 5, y + 14, f"{row['mean, s']:.2f} s")


def admission_plot(rows):
    """Returns an SVG of the turns a second by the number of agents, with a line for each setting of admission."""
    left, right, top, bottom = 60, 520, 50, 280
    most_agents = max(row["agents for each engine"] for row in rows)
    most_turns = math.ceil(5 * max(row["turns/s"] for row in rows)) / 5

    def x(agents):
        return round(left + (right - left) * agents / most_agents)

    def y(turns):
        return round(bottom - (bottom - top) * turns / most_turns)

    parts = [label(10, 22, "Completed turns a second, eight simulated engines")]
    for step in range(round(5 * most_turns) + 1):
        parts.append(box(left, y(step / 5), right - left, 1, "#d1d9e0"))
        parts.append(label(left - 8, y(step / 5) + 4, f"{step / 5:.1f}", "end"))
    for agents in range(0, most_agents + 1, 2):
        parts.append(label(x(agents), bottom + 18, str(agents), "middle"))
    parts.append(
        label((left + right) // 2, bottom + 40, "agents for each engine", "middle")
    )
    lines = [
        ("off", "without admission", "#818b98"),
        ("on", "with admission", "#0969da"),
    ]
    for setting, name, colour in lines:
        points = [
            (x(row["agents for each engine"]), y(row["turns/s"]))
            for row in rows
            if row["admission"] == setting
        ]
        path = " ".join(f"{across},{down}" for across, down in points)
        parts.append(
            f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="3"/>'
        )
        parts.append(label(right + 8, points[-1][1] + 4, name))
    return svg(right + 140, bottom + 52, 13, parts)


def capacity_plot(rows):
    """Returns an SVG of the engines that 100 agents need, with a panel without host tiers and one with them."""
    names = {
        "hashing": "hash of the session id",
        "sticky table": "shared sticky table",
        "the example": "your router with kvindex",
        "kvindex's router": "kvindex's router",
    }
    names_width = 190
    panel_width = 250
    top = 66
    row_height = 26
    fleets = [
        row for row in rows if row["trace"] == AGENT_TRACE and row["engines"] == 32
    ]
    pixels_per_engine = 2 * min(row[name] for row in fleets for name in names)

    title = "Engines per 100 coding agents; fewer is better. Simulated, with 32 engines and 4 router replicas."
    parts = [label(10, 22, title)]
    for number, text in enumerate(names.values()):
        y = top + row_height * number
        parts.append(label(names_width - 10, y + 14, text, "end"))
    for column, row in enumerate(fleets):
        x = names_width + panel_width * column
        caches = "with a host tier" if row["host tier"] else "GPU cache only"
        parts.append(label(x, top - 10, caches))
        for number, (name, text) in enumerate(names.items()):
            y = top + row_height * number
            engines = 100 / row[name]
            width = round(engines * pixels_per_engine)
            colour = "#0969da" if "kvindex" in text else "#afb8c1"
            parts.append(box(x, y, width, 18, colour))
            parts.append(label(x + width + 5, y + 14, f"{engines:.0f}"))
    height = top + row_height * len(names) + 6
    return svg(names_width + panel_width * len(fleets), height, 13, parts)


def ratios_plot(rows):
    """Returns an SVG with a bar for each figure of the comparison of indexes, on a logarithmic axis."""
    powers = range(-2, 4)
    names_width = 370
    power_width = 70
    top = 58
    row_height = 22

    def x(ratio):
        """A bar ends at the edge of the axis."""
        power = min(max(math.log2(ratio), powers[0]), powers[-1])
        return round(names_width + power_width * (power - powers[0]))

    parts = [
        label(
            10,
            22,
            "kvindex with one shard ÷ SMG's index. Below 1 ×, kvindex needs less.",
        )
    ]
    for power in powers:
        colour = "#d1d9e0" if power else "#1f2328"
        parts.append(box(x(2**power), top, 1, row_height * len(rows), colour))
        parts.append(label(x(2**power), top - 8, f"{2**power} ×", "middle"))
    for number, row in enumerate(rows):
        y = top + row_height * number
        ratio = row["kvindex ÷ SMG"]
        left, right = sorted([x(1), x(ratio)])
        colour = "#0969da" if ratio <= 1 else "#cf222e"
        name, _unit = row["figure"].rsplit(", ", 1)
        parts.append(label(names_width - 20, y + 15, f"{row['trace']}: {name}", "end"))
        parts.append(box(left, y + 5, max(right - left, 2), 12, colour))
        parts.append(label(x(math.inf) + 10, y + 15, f"{show(ratio)} ×"))
    return svg(x(math.inf) + 70, top + row_height * len(rows) + 10, 13, parts)


def rendered_files():
    """Yields the path and the up-to-date text of each page and plot."""
    for page in find_in_benchmarks("README.md"):
        yield page, MARKED.sub(fill, page.read_text())
    for page in SUMMARY, GUIDE:
        yield page, MARKED_SUMMARY.sub(fill_summary, page.read_text())
    targets = MARKED.sub(fill, TARGETS.read_text())
    yield TARGETS, MARKED_TARGETS.sub(lambda _: f"\n\n{targets_table()}\n\n", targets)
    output = f"\n\n```text\n{result_path('real-model.txt').read_text()}```\n\n"
    for page in [BENCH.parent / "docs/router/measure-the-gain.md"]:
        yield page, MARKED_OUTPUT.sub(lambda _: output, page.read_text())
    yield (
        ROUTER_BENCH / "arena/results/arena.svg",
        arena_plot(load("arena.json")["tables"]["routers"]),
    )
    agents = load("admission-agents.json")["tables"]["agents"]
    yield ROUTER_BENCH / "routing/results/admission.svg", admission_plot(agents)
    loads = load("routing-capacity.json")["tables"]["loads"]
    yield ROUTER_BENCH / "routing/results/capacity.svg", capacity_plot(loads)
    figures = load("indexes.json")["tables"]["figures"]
    yield BENCH / "index/results/ratios.svg", ratios_plot(figures)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "file", nargs="?", help="results to print as tables; - reads stdin"
    )
    if file := parser.parse_args().file:
        results = json.loads(
            sys.stdin.read() if file == "-" else Path(file).read_text()
        )
        if results["conditions"]:
            print(render(results, "conditions"))
        for name, rows in results["tables"].items():
            print(f"\n## {name}\n\n{table(rows)}")
    else:
        for path, text in rendered_files():
            path.write_text(text)


if __name__ == "__main__":
    main()
