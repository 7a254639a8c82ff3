"""Answers "Do you need an index?": compares replicas of a router that share an index with cheaper ways to route.

cargo build --release -p kvindex-cli
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m router.bench.arena.replicas

Takes about 90 minutes. The engines are real vLLM servers whose forward pass is a sleep.

A run is one load with one router and one seed. It starts with empty caches, and passes through several phases with the
same clients. Each run is added to a file when it ends, so the same command resumes after an interruption.
"""

import argparse
import os
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import count
from statistics import mean

from bench.report import print_results
from rig import processes, tools
from router.bench.arena import loads
from router.bench.arena.loads import (
    Client,
    Fleet,
    SharedDocuments,
    ask_briefly,
    hit_rate,
)
from router.bench.arena.routers import (
    KEY_HEADER,
    PEERS,
    HashingEnvoy,
    Kvindex,
    MatchExample,
    Router,
    StickyTable,
)
from router.bench.arena.runs import (
    Case,
    Counter,
    CpuTicks,
    Runs,
    add_run_arguments,
    interval,
    is_disturbed,
    mean_interval,
    start_with_empty_caches,
    verdict,
    wait_until_all_engines_are_used,
    with_interval,
)

REPLICAS = 4
# The rivals and the example were tuned on seed 1.
DEFAULT_SEEDS = [2, 3, 4]

# Compared with `ttft.py`, the clients, the caches and the engines' speed are doubled, which halves the time of a run.
FLEET = Fleet(cache_tokens=65_536, step_tokens=2048)
SIZE = {"clients": 32, "fleet": FLEET, "tokens_per_second": 8000}
AGENTS = "agents"
TIGHT = "agents with tight caches"
DOCUMENTS = "shared documents"
LOADS = {
    AGENTS: replace(loads.LOADS["agents"], **SIZE),
    # The conversations fill the caches. On `agents`, they take about half.
    TIGHT: replace(loads.LOADS["agents"], first_message=(4000, 6000), **SIZE),
    DOCUMENTS: SharedDocuments(
        system_prompt=(200, 1500, 4000),
        documents_per_application=12,
        first_message=(2000, 5000),
        later_messages=(150, 150),
        turns=(1, 1),
        **SIZE,
    ),
}


@dataclass(frozen=True)
class Phase:
    name: str
    requests: int
    # The share of the requests that go to a random engine. They count towards neither hit rate nor TTFT.
    bypass: float = 0


WARM_UP = Phase("warm-up", 128)
STEADY = Phase("steady", 320)
ROUTERS_RESTARTED = Phase("after the routers restart", 100)
BYPASS = Phase("30 % bypass the router", 200, bypass=0.3)
ENGINE_RESTARTED = Phase("after an engine restarts", 200)
DISRUPTIONS = ROUTERS_RESTARTED, BYPASS
LATER_PHASES = *DISRUPTIONS, ENGINE_RESTARTED
PHASES = STEADY, *LATER_PHASES


@dataclass(frozen=True)
class Entry:
    """A router on a load."""

    router: Router
    # The phases after the steady one. A phase is left out where it cannot change the answer.
    later_phases: tuple = ()
    has_events: bool = True


ONE_SMG = "one SMG"
HASH = "4 Envoys that hash a key"
TABLE = "4 HAProxies with a sticky table"
EXAMPLE = "4 example routers on Match"
OWN = "4 kvindex routers"
OWN_WITHOUT_EVENTS = "4 kvindex routers, no events"
WITH_INDEX = OWN_WITHOUT_EVENTS, OWN, EXAMPLE

SMG = PEERS["SMG, tuned"]
KVINDEX = Kvindex(replicas=REPLICAS, has_disk=True)
MATCH = MatchExample(replicas=REPLICAS, has_disk=True)
SEPARATE_SMGS = {
    "4 SMGs": Entry(replace(SMG, replicas=REPLICAS)),
    "4 SMGs with their mesh": Entry(replace(SMG, replicas=REPLICAS, has_mesh=True)),
}
BY_SESSION = {"replicas": REPLICAS}
# Requests about documents have no session id. KubeAI's `PrefixHash` uses this key by default.
BY_DOCUMENT = {"replicas": REPLICAS, "message_characters": 100}
ENTRIES = {
    AGENTS: {
        ONE_SMG: Entry(SMG, DISRUPTIONS),
        **SEPARATE_SMGS,
        HASH: Entry(HashingEnvoy(bound=200, **BY_SESSION), LATER_PHASES),
        TABLE: Entry(StickyTable(expiry="30m", **BY_SESSION), LATER_PHASES),
        OWN_WITHOUT_EVENTS: Entry(KVINDEX, DISRUPTIONS, has_events=False),
        OWN: Entry(KVINDEX, DISRUPTIONS),
        EXAMPLE: Entry(MATCH, LATER_PHASES),
    },
    TIGHT: {
        ONE_SMG: Entry(SMG),
        **SEPARATE_SMGS,
        HASH: Entry(HashingEnvoy(bound=125, **BY_SESSION)),
        TABLE: Entry(StickyTable(expiry="10s", **BY_SESSION)),
        # `paired.py` runs kvindex's routers on this load, with more seeds.
        EXAMPLE: Entry(MATCH),
    },
    DOCUMENTS: {
        ONE_SMG: Entry(SMG),
        **SEPARATE_SMGS,
        HASH: Entry(HashingEnvoy(bound=200, **BY_DOCUMENT)),
        TABLE: Entry(StickyTable(expiry="30m", **BY_DOCUMENT)),
        OWN_WITHOUT_EVENTS: Entry(KVINDEX, has_events=False),
        OWN: Entry(KVINDEX),
        EXAMPLE: Entry(MATCH),
    },
}


class Clients:
    """All clients of a load. `headers_for` returns a request's headers, from its session id and its messages."""

    def __init__(self, load, seed, headers_for):
        self._load = load
        self._seed = seed
        self._headers = headers_for
        self._clients = [Client(load, seed, number) for number in range(load.clients)]

    def send(self, phase, addresses, engines=()):
        """Returns the answers that came through the router at `addresses`. Only a bypass needs `engines`."""
        numbers = count()

        def converse(client_number, client):
            destinations = random.Random(f"{self._seed} {phase.name} {client_number}")
            answers = []
            client.wait_for_start(mean(self._load.pause_seconds))
            while next(numbers) < phase.requests:
                if destinations.random() < phase.bypass:
                    engine = destinations.choice(engines)
                    client.ask(engine.address, self._headers)
                else:
                    replica = destinations.choice(addresses)
                    answers.append(client.ask(replica, self._headers))
                client.pause()
            return answers

        with ThreadPoolExecutor(len(self._clients)) as pool:
            by_client = pool.map(converse, count(), self._clients)
            return [answer for answers in by_client for answer in answers]


class Run:
    """The clients of a case, and its router. Starts the router in the current scope."""

    def __init__(self, case, router, engines):
        self._load = LOADS[case.load]
        self._router = router
        self._engines = engines
        self._names_sessions = case.load != DOCUMENTS
        self._clients = Clients(self._load, case.seed, self._headers)
        self._load.set_speed(engines)
        self.addresses = start_with_empty_caches(router, engines, self._load.fleet)

    def play(self, phase):
        """Sends the requests of a phase, and returns its figures. Times are in seconds."""
        if phase == ROUTERS_RESTARTED:
            self.restart_routers()
        elif phase == ENGINE_RESTARTED:
            self._restart_engine()
        requests = Counter(self._engines, "request_success_total")
        prompt_tokens = Counter(self._engines, "prompt_tokens_total")
        cached_tokens = Counter(self._engines, "prompt_tokens_cached_total")
        answers = self._clients.send(phase, self.addresses, self._engines)
        tokens = zip(prompt_tokens.growth(), cached_tokens.growth(), strict=True)
        computed = [prompt - cached for prompt, cached in tokens]
        served = requests.growth()
        return {
            "hit_rate": hit_rate(answers),
            "ttft": mean(answer.first_token - answer.sent for answer in answers),
            "balance": max(computed) / mean(computed),
            "idlest": min(served) / sum(served),
        }

    def _headers(self, session, messages):
        session_id = {KEY_HEADER: session} if self._names_sessions else {}
        return session_id | self._router.headers(messages)

    def restart_routers(self):
        """Replaces all replicas. The engines keep their caches."""
        fleet = self._load.fleet
        self.addresses = self._router.restart(self.addresses, self._engines, fleet)
        wait_until_all_engines_are_used(self.addresses, self._engines)

    def _restart_engine(self):
        engine = self._engines[-1]
        processes.kill(engine.process)
        engine.start()
        engine.wait_until_ready()
        # The first request of an engine is slow.
        ask_briefly(engine.address)
        self._load.set_speed([engine])


def measure(case, entry, engines):
    """Runs a case. Returns the figures of each phase, and how busy the machine was in the steady one."""
    with processes.scope(f"replicas/{case.folder_name}"):
        run = Run(case, entry.router, engines)
        run.play(WARM_UP)
        ticks_before = CpuTicks.read()
        phases = {STEADY.name: run.play(STEADY)}
        cpu_shares = CpuTicks.read().shares_since(ticks_before)
        for phase in entry.later_phases:
            phases[phase.name] = run.play(phase)
    return {"phases": phases, **cpu_shares}


def describe(run):
    phases = [
        f"{name}: hits {figures['hit_rate']:.1%}, TTFT {figures['ttft']:.3f} s, balance {figures['balance']:.2f}"
        for name, figures in run["phases"].items()
    ]
    machine = f"machine {run['busy']:.0%} busy, {run['busy_with_others']:.0%} with other programs"
    return "; ".join([*phases, machine])


def entry_for(case):
    return ENTRIES[case.load][case.router]


def measure_all(cases, runs):
    """Starts the engines with events and those without once each, and only if a case needs them."""
    for has_events in True, False:
        due = [case for case in cases if entry_for(case).has_events == has_events]
        if not due:
            continue
        print(f"starting vLLM for {len(due)} runs", file=sys.stderr)
        with processes.scope("replicas/engines"):
            engines = replace(FLEET, has_events=has_events).start()
            for case in due:
                figures = measure(case, entry_for(case), engines)
                runs.add(case, figures)
                print(f"{case}: {describe(figures)}", file=sys.stderr)


class Cell:
    """One phase of one router on one load. `by_seed` has its figures for each seed."""

    def __init__(self, router, by_seed):
        self.router = router
        self.by_seed = by_seed

    def values(self, figure, scale=1):
        return [scale * figures[figure] for figures in self.by_seed]

    def row(self):
        hit_rates = self.values("hit_rate", 100)
        return {
            "router": self.router,
            **with_interval("hit rate, %", *mean_interval(hit_rates)),
            **with_interval("mean TTFT, s", *interval(self.values("ttft"))),
            **with_interval("balance", *interval(self.values("balance"))),
            "idlest engine, %": mean(self.values("idlest", 100)),
        }

    def comparison(self, rival):
        """Compares the two seed by seed."""

        def pairs(figure):
            return zip(self.values(figure), rival.values(figure), strict=True)

        points = [100 * (own - other) for own, other in pairs("hit_rate")]
        ratio, low, high = interval([own / other for own, other in pairs("ttft")])
        return {
            "router": self.router,
            "rival": rival.router,
            **with_interval("hit rate − rival", *mean_interval(points)),
            **with_interval("TTFT ÷ rival", ratio, low, high),
            "TTFT is": verdict(low, high),
        }


def cells_for(runs, load, phase, seeds):
    """Returns a cell for each router that has this phase."""
    cells = {}
    for router, entry in ENTRIES[load].items():
        if phase in (STEADY, *entry.later_phases):
            of_router = [runs.get(Case(load, router, seed)) for seed in seeds]
            by_seed = [run["phases"][phase.name] for run in of_router]
            cells[router] = Cell(router, by_seed)
    return cells


def print_summary(runs, cases, seeds):
    tables = {"best rival": [], "hashing": [], "one router": [], "events": []}
    for load in LOADS:
        for phase in PHASES:
            cells = cells_for(runs, load, phase, seeds)
            if not cells:
                continue
            situation = f"{load}, {phase.name}"
            tables[situation] = [cell.row() for cell in cells.values()]
            rivals = [
                cell
                for router, cell in cells.items()
                if router not in (ONE_SMG, *WITH_INDEX)
            ]
            best = min(rivals, key=lambda cell: mean(cell.values("ttft")))
            for table, router, rival in (
                ("best rival", EXAMPLE, best.router),
                ("best rival", OWN, best.router),
                ("best rival", OWN_WITHOUT_EVENTS, best.router),
                ("hashing", EXAMPLE, HASH),
                ("one router", EXAMPLE, ONE_SMG),
                ("events", OWN, OWN_WITHOUT_EVENTS),
            ):
                if router in cells and rival in cells:
                    comparison = cells[router].comparison(cells[rival])
                    tables[table].append({"situation": situation, **comparison})
    reported = [runs.get(case) for case in cases]
    conditions = {
        "seeds": ", ".join(map(str, seeds)),
        "cores": os.cpu_count(),
        "runs": len(reported),
        "runs that other programs disturbed": sum(map(is_disturbed, reported)),
        "busiest machine, %": 100 * max(run["busy"] for run in reported),
    }
    print_results(conditions, tables)


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add_run_arguments(parser, DEFAULT_SEEDS, "replicas-runs.jsonl")
    return parser.parse_args()


def main():
    options = parse_arguments()
    for tool in tools.VLLM, tools.MODEL_FILES, tools.FASTOKENS:
        tool.install()
    cases = [
        Case(load, router, seed)
        for seed in options.seeds
        for load, entries in ENTRIES.items()
        for router in entries
    ]
    routers = {entry_for(case).router for case in cases}
    versions = {router: router.install() for router in routers}

    def conditions(case):
        entry = entry_for(case)
        return LOADS[case.load], WARM_UP, STEADY, entry, versions[entry.router]

    runs = Runs(options.runs, conditions)

    processes.isolate_network()
    measure_all(runs.due(cases, options.repeat_disturbed), runs)
    print_summary(runs, cases, options.seeds)


if __name__ == "__main__":
    main()
