"""Renders benchmark results. Without a file, updates the plots and the marked tables of the pages."""

import argparse
import json
import re
import sys
import tomllib
from functools import partial
from html import escape
from itertools import groupby
from pathlib import Path

BENCH = Path(__file__).parent
ROUTER_BENCH = BENCH.parent / "router/bench"
# The pages with tables of `SUMMARY_TABLES`.
PAGES = (
    "README.md",
    "docs/benchmarks.md",
    "docs/do-you-need-an-index.md",
    "docs/operate/sizing.md",
    "docs/use/llm-d.md",
)
AGENT_TRACE = "agent-sessions-a"
BUSIEST = "cores of the busiest node"
LINKS = ("400 Gbit/s", "100 Gbit/s", "25 Gbit/s")
INTERVAL_COLUMNS = ("", " (low)", " (high)")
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


def conditions_table(results):
    return table(
        [
            {"condition": key, "value": text}
            for key, text in cells(results["conditions"])
        ]
    )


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
    return {
        "figure": target["figure"],
        "measured": worst,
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


def rows_of(file, name):
    return load(file)["tables"][name]


def with_interval(row, column):
    centre, low, high = (row[f"{column}{end}"] for end in INTERVAL_COLUMNS)
    return f"{centre:.2f} ({low:.2f} to {high:.2f})"


def call_us(call, engines, model="plain"):
    """Returns a node's CPU time for a call, if the engines hold different parts of its prompt."""
    wanted = {"engines": engines, "model": model, "prefixes": "different"}
    return find_row("node-cost.json", call, wanted)["µs"]


def paced(nodes, engines):
    wanted = {"nodes": nodes, "engines": engines, "pace": 30}
    return find_row("paced-ingest.json", "paced engines", wanted)


def headline_rows():
    for engines in 64, 1000:
        yield {
            "work": f"a query with 4,000 tokens, for {engines:,} engines",
            "a node's CPU time": f"{call_us('all lengths', engines) / 1000:.2f} ms",
        }
    events = paced("one node", 256)
    batches, blocks = (round(events[rate], -2) for rate in ("batches/s", "blocks/s"))
    yield {
        "work": f"a single node that follows 256 busy engines: {batches:,.0f} event batches and {blocks:,.0f} blocks a second",
        "a node's CPU time": f"{events[BUSIEST]:.2f} cores",
    }


def query_rows():
    calls = {
        "`Match`, with the lengths of all engines (the default)": "all lengths",
        "`Match`, only the best 16": "best 16",
        "`Match`, a full row for each engine": "all rows",
        "`Schedule`": "Schedule",
    }
    models = {
        "full attention": "plain",
        "Gemma 3": "windows (Gemma 3)",
        "Mamba": "Mamba",
    }
    for model_title, model in models.items():
        for title, call in calls.items():
            if model == "plain" or call in ("all lengths", "Schedule"):
                yield {"model": model_title, "call": title} | {
                    f"{engines:,} engines": f"{call_us(call, engines, model) / 1000:.2f} ms"
                    for engines in (64, 256, 1000)
                }


def long_prompt_rows():
    for row in rows_of("long-prompts.json", "long prompts"):
        yield row | {"tokens": f"{row['tokens']:,}"}


def event_rows():
    for row in rows_of("paced-ingest.json", "paced engines"):
        yield {
            "nodes": row["nodes"],
            "engines": row["engines"],
            "batches/s of each": row["pace"],
            "blocks/s of all": row["blocks/s"],
            "log entries/s": row["log entries/s"],
            BUSIEST: row[BUSIEST],
            "÷ Dynamo's indexer": f"{row['÷ Dynamo']:.2f}",
        }


def delay_rows():
    for row in rows_of("paced-ingest.json", "paced engines"):
        delays = {
            f"{program}{event}, ms": f"{row[f'{program}{event}, median ms']:.1f} ({row[f'{program}{event}, p95 ms']:.1f})"
            for event in ("prompt", "block")
            for program in ("", "Dynamo's ")
        }
        fleet = {"engines": row["engines"], "batches/s of each": row["pace"]}
        yield {"nodes": row["nodes"]} | fleet | delays


def memory_rows():
    for row in rows_of("node-cost.json", "memory"):
        yield row | {"program": None}


def cap_rows():
    for row in rows_of("node-cost.json", "cap"):
        yield {
            "node": row["node"],
            "CPU time for events, µs/block": row["µs/block"],
            "query, median ms": row["p50, ms"],
            "p99 ms": row["p99, ms"],
            "longest ms": row["longest, ms"],
        }


def rejoin_rows():
    for row in rows_of("rejoin.json", "rejoin"):
        columns = (
            "engines' hashes",
            "M entries",
            "snapshots, MB",
            "restart, s",
            "catch-up, s",
        )
        yield {column: row[column] for column in columns}


class CpuModel:
    """The sizing guide's constants: lines through two measured fleets. They are in µs, except for `log_cores`."""

    # The guide's busy engine, which is that of bench/node/ingest.py.
    BATCHES_PER_S = 30
    BLOCKS_PER_S = 630
    # The guide's allowance for a stream and its engine's metrics.
    STREAM_CORES = 0.0004

    def __init__(self):
        few, many = paced("three nodes", 8), paced("three nodes", 64)
        engine_cores = (many[BUSIEST] - few[BUSIEST]) / (64 - 8)
        self.log_cores = few[BUSIEST] - 8 * engine_cores
        self.block = find_row("node-cost.json", "cap", {"node": "at the cap"})[
            "µs/block"
        ]
        applying = self.BLOCKS_PER_S * self.block
        self.batch = (1e6 * engine_cores - applying) / self.BATCHES_PER_S
        few_us, many_us = call_us("all lengths", 64), call_us("all lengths", 1000)
        self.engine = (many_us - few_us) / (1000 - 64)
        self.query = few_us - 64 * self.engine

    def cores(self, engines, queries_per_s):
        events = self.BATCHES_PER_S * self.batch + self.BLOCKS_PER_S * self.block
        queries = queries_per_s * (self.query + engines * self.engine)
        idle = self.log_cores + engines * self.STREAM_CORES
        return idle + (engines * events + queries) / 1e6


def plan_rows():
    for engines, blocks, queries in (
        (10, 50_000, 100),
        (100, 50_000, 1000),
        (1000, 100_000, 10_000),
    ):
        memory = (320 << 20) + engines * (256 << 10) + 2 * engines * blocks * 30
        yield {
            "engines": f"{engines:,}",
            "blocks in each": f"{blocks:,}",
            "queries a second": f"{queries:,}",
            "memory limit": f"{memory / 1e9:.1f} GB",
            "cores in use": f"{CpuModel().cores(engines, queries):.1f}",
        }


def cpu_constant_rows():
    model = CpuModel()
    times = {
        "writing the log": f"{model.log_cores:.2f} cores",
        "receiving events": f"{model.batch:.0f} µs for each batch",
        "applying events": f"{model.block:.1f} µs for each block that is stored or removed",
        "reading a query with 4,000 tokens": f"{model.query / 1000:.2f} ms",
        "answering it": f"{model.engine:.2f} µs for each engine",
    }
    return [{"work": work, "CPU time": time} for work, time in times.items()]


def traffic_rows():
    for engines in 8, 64:
        row = paced("three nodes", engines)
        received = row["received bytes/block"] * row["blocks/s"]
        yield {
            "busy engines": engines,
            "events received, MB/s": f"{received / 1e6:.1f}",
            "log written, MB/s": f"{row['written MB/s']:.1f}",
        }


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
    }
    for title, router in routers.items():
        row = {"hit rate, and mean TTFT": title}
        for column, situation in situations.items():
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
        yield {
            "load": title,
            "rival": rival_title,
            **{
                column: f"{row['hit rate, %']:.0f} %, {row['mean TTFT, ms']:.0f} ms"
                for column, row in (("its hit rate and TTFT", rival), ("kvindex", own))
            },
            "mean TTFT ÷ the rival's": with_interval(ratio, "router ÷ rival"),
        }


def restart_rows():
    """Returns the hit rates of the agents in the situations in which a router's memory may be wrong."""
    routers = {
        "4 example routers that query kvindex": "4 example routers on Match",
        "one SMG, a router that remembers": "one SMG",
        "4 HAProxies that share a sticky table": "4 HAProxies with a sticky table",
    }
    for title, router in routers.items():
        row = {"hit rate": title}
        for situation in "after the routers restart", "30 % bypass the router":
            result = find_row(
                "replicas.json", f"agents, {situation}", {"router": router}
            )
            row[situation] = f"{result['hit rate, %']:.0f} %"
        yield row


def eviction_rows():
    for row in rows_of("routing-events.json", "mean TTFT"):
        if row["host tier"] != "size unknown":
            yield {
                "engines": row["engines"],
                "host tier": row["host tier"] != "none",
                "sticky table": f"{row['sticky table, s']:.2f} s",
                "kvindex without events": f"{row['without events, s']:.2f} s",
                "with events": f"{row['with events, s']:.2f} s",
            }


def llm_d_rows():
    indexes = {
        "approximate": "llm-d's default",
        "precise": "llm-d's precise index",
        "precise in Redis": "llm-d's precise index in Redis",
        "kvindex": "kvindex",
    }
    for pickers in 1, 4:
        for index, title in indexes.items():
            row = {"active pickers": pickers, "index": title}
            for phase in "steady", "after the pickers restart":
                situation = f"agents with tight caches, {phase}"
                wanted = {"router": f"{pickers} × {index}"}
                result = find_row("llm-d-indexes.json", situation, wanted)
                row[phase] = (
                    f"{result['hit rate, %']:.0f} %, {result['mean TTFT, s']:.2f} s"
                )
            yield row


def index_rows():
    for result in rows_of("indexes.json", "figures"):
        columns = (
            "trace",
            "figure",
            "kvindex",
            "SMG",
            "Dynamo",
            "radix_trie",
            "dashmap",
            "kvindex ÷ SMG",
        )
        yield {column: result[column] for column in columns}


def first_token_rows():
    for row in rows_of("arena.json", "routers"):
        yield {
            "load": row["load"],
            "router": row["router"],
            "mean TTFT": f"{row['mean, s']:.2f} s",
            "longest": f"{row['longest, s']:.1f} s",
            "hit rate": f"{row['hit rate, %']:.0f} %",
        }


def first_token_ratio_rows():
    for best in rows_of("arena.json", "best peer"):
        plain = find_row("arena.json", "round robin", {"load": best["load"]})
        yield {
            "load": best["load"],
            "÷ round robin": f"{with_interval(plain, 'TTFT ÷ peer')}: {plain['result']}",
            "best other router": best["peer"],
            "÷ that router": f"{with_interval(best, 'TTFT ÷ peer')}: {best['result']}",
        }


def admission_rows():
    for without in rows_of("admission-agents.json", "agents"):
        if without["admission"] == "off":
            agents = {"agents for each engine": without["agents for each engine"]}
            own = find_row(
                "admission-agents.json", "agents", agents | {"admission": "on"}
            )
            yield agents | {
                column: f"{show(without[column])} / {show(own[column])}"
                for column in ("turns/s", "median TTFT, s", "p99 TTFT, s")
            }


def pull_rows():
    traces = {
        "agent-sessions-a": "coding agents",
        "mooncake-conversation": "chat",
        "mooncake-synthetic": "synthetic",
    }
    titles = {f"{trace} A L": title for trace, title in traces.items()}
    for result in rows_of("routing-pulls.json", "cells"):
        seconds = result["without pulls, s"]
        row = {"trace": titles[result["cell"]], "without pulls": f"{seconds:.2f} s"}
        for link in LINKS:
            row[link] = f"{result[link] * seconds:.2f} s ({result[link]:.2f} ×)"
        yield row


def gateway_rows():
    gateways = {
        "envoy": "Envoy alone, with round robin",
        "smg": "SMG",
        "one-command": "kvindex's router with its embedded node",
        "router": "kvindex's router and a separate node",
        "picker": "kvindex's picker and node, with Envoy",
        "picker-no-bodies": "the same without response bodies",
    }
    loads = {"short-chat": "short chat", "turn-400kB": "long turn"}
    for gateway, title in gateways.items():
        row = {"through": title}
        for name, load_title in loads.items():
            result = find_row("gateway-cost.json", name, {"gateway": gateway})
            row[f"{load_title}: delay"] = f"{result['added latency, ms']:.1f} ms"
            row[f"{load_title}: CPU"] = f"{result['CPU in all, µs'] / 1000:.1f} ms"
        chunk = find_row("gateway-cost.json", "chunk", {"gateway": gateway})
        row["chunk: CPU"] = f"{chunk['CPU in all, µs']:.0f} µs"
        yield row


def whole_table(result, name):
    return partial(rows_of, f"{result}.json", name), result


# Maps the name in a mark to the function that returns the rows, and the results that it reads.
SUMMARY_TABLES = {
    "headline": (headline_rows, "node-cost", "paced-ingest"),
    "queries": (query_rows, "node-cost"),
    "long prompts": (long_prompt_rows, "long-prompts"),
    "JSON queries": whole_table("json-queries", "queries"),
    "events": (event_rows, "paced-ingest"),
    "delays": (delay_rows, "paced-ingest"),
    "memory": (memory_rows, "node-cost"),
    "cap": (cap_rows, "node-cost"),
    "overload": whole_table("node-overload", "overload"),
    "failover": whole_table("failover", "kills"),
    "rejoin": (rejoin_rows, "rejoin"),
    "indexes": (index_rows, "indexes"),
    "first token": (first_token_rows, "arena"),
    "first token ratios": (first_token_ratio_rows, "arena"),
    "gateways": (gateway_rows, "gateway-cost"),
    "pulls": (pull_rows, "routing-pulls"),
    "admission": (admission_rows, "admission-agents"),
    "capacity": (capacity_rows, "routing-capacity"),
    "replicas": (replica_rows, "replicas"),
    "paired": (paired_rows, "paired"),
    "evictions": (eviction_rows, "routing-events"),
    "restarts": (restart_rows, "replicas"),
    "llm-d": (llm_d_rows, "llm-d-indexes"),
    "plan": (plan_rows, "node-cost", "paced-ingest"),
    "CPU constants": (cpu_constant_rows, "node-cost", "paced-ingest"),
    "traffic": (traffic_rows, "paced-ingest"),
}


def origin(result):
    """Returns where a result is from. A simulation has its own clock, so its machine does not matter."""
    if result_path(f"{result}.json").parents[1].name == "routing":
        return "Simulated"
    conditions = load(f"{result}.json")["conditions"]
    cpu = f" ({conditions['CPU']})" if conditions["CPU"] else ""
    return f"Measured on {conditions['cores']} cores{cpu}"


def fill_summary(marked):
    rows, *results = SUMMARY_TABLES[marked["name"]]
    origins = " and ".join(dict.fromkeys(map(origin, results)))
    caption = f"{origins}, by `python3 bench/record.py {' '.join(results)}`."
    return f"{marked['mark']}\n\n{table(list(rows()))}\n\n{caption}\n\n<!-- end -->"


def svg(width, height, font_size, parts):
    size = f'width="{width}" height="{height}"'
    font = f'font-family="sans-serif" font-size="{font_size}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" {size} {font}>'
    return "\n".join([head, box(0, 0, width, height, "#fff"), *parts, "</svg>\n"])


def label(x, y, text, anchor="start"):
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}">{escape(text)}</text>'


def box(x, y, width, height, colour):
    return f'<rect x="{x}" y="{y}" width="{width}" height="{height}" fill="{colour}"/>'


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


def rendered_files():
    """Yields the path and the up-to-date text of each page and plot."""
    for page in PAGES:
        path = BENCH.parent / page
        yield path, MARKED_SUMMARY.sub(fill_summary, path.read_text())
    output = f"\n\n```text\n{result_path('real-model.txt').read_text()}```\n\n"
    for page in [BENCH.parent / "docs/router/measure-the-gain.md"]:
        yield page, MARKED_OUTPUT.sub(lambda _: output, page.read_text())
    loads = load("routing-capacity.json")["tables"]["loads"]
    yield ROUTER_BENCH / "routing/results/capacity.svg", capacity_plot(loads)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "file", nargs="?", help="results to print as tables; - reads stdin"
    )
    parser.add_argument(
        "--targets", action="store_true", help="compare the results with targets.toml"
    )
    args = parser.parse_args()
    if args.targets:
        print(targets_table())
    elif file := args.file:
        results = json.loads(
            sys.stdin.read() if file == "-" else Path(file).read_text()
        )
        if results["conditions"]:
            print(conditions_table(results))
        for name, rows in results["tables"].items():
            print(f"\n## {name}\n\n{table(rows)}")
    else:
        for path, text in rendered_files():
            path.write_text(text)


if __name__ == "__main__":
    main()
