"""Measures the CPU time and the latency that gateways add: Envoy alone, SMG, the router, and the picker behind Envoy.

cargo build --release -p kvindex-cli
KVINDEX_BIN=target/release/kvindex testing/e2e/python -m router.bench.gateway.cost

Each gateway has its own engines, and runs from start to end. In each round, the gateways get each load in turn. The
exit status is 1 if a request has failed or a pick was blind, because both would make a gateway look cheap.
"""

import argparse
import asyncio
import contextlib
import functools
import os
import signal
import sys
import time
from collections import defaultdict
from dataclasses import dataclass, field
from statistics import median

from bench.report import print_results
from rig import processes, tools
from rig.gateway import PATIENT, Envoy, Front, Picker, Router
from rig.node import Node
from rig.publisher import Publisher
from router.bench.arena.routers import PEERS
from router.bench.gateway.engines import InstantFleet
from router.bench.gateway.http1 import start_event_loop
from router.bench.gateway.loads import LOADS, Timing, sleep_until

ENGINES = 4
# Direct calls only give the latency without a gateway, which needs less time.
DIRECT = Timing(lead_seconds=0.2, seconds=1)
# Long enough for several of the polls that gateways and nodes make once a second.
IDLE_SECONDS = 3
SMG = PEERS["SMG, tuned"]
RENDER_PATH = "/v1/chat/completions/render"


@dataclass
class Gateway:
    fleet: InstantFleet
    address: str
    # By their role, which is one of `ROLES`.
    processes: dict = field(default_factory=dict)
    # The picker or the router.
    front: Front | None = None

    def cpu_seconds(self):
        return {
            role: processes.cpu_seconds(process)
            for role, process in self.processes.items()
        }

    def cpu_seconds_since(self, before):
        return {role: now - before[role] for role, now in self.cpu_seconds().items()}

    def blind_picks(self):
        return round(self.front.metric("blind_total")) if self.front else 0


def start_direct(fleet):
    return Gateway(fleet, fleet.engines[0].address)


def start_envoy(fleet):
    envoy = Envoy([], fleet.engines)
    return Gateway(fleet, envoy.address, {"Envoy": envoy.process})


def start_smg(fleet):
    (address,) = SMG.start(fleet.engines, fleet)
    return Gateway(fleet, address, {"gateway": processes.scopes[-1].processes[-1]})


def start_node(fleet):
    node = Node()
    fleet.register(node)
    return node


def start_router(fleet):
    node = start_node(fleet)
    router = Router(node, *PATIENT, explains=False)
    router.wait("indexed_endpoints", ENGINES)
    roles = {"gateway": router.process, "node": node.process}
    return Gateway(fleet, router.address, roles, router)


def start_one_command(fleet):
    node = Node.inside_router()
    router = Router(node, *PATIENT, explains=False, runs_node=True)
    node.process = router.process
    node.wait_until_ready()
    fleet.register(node)
    router.wait("indexed_endpoints", ENGINES)
    return Gateway(fleet, router.address, {"gateway": router.process}, router)


def start_picker(fleet, flags=("--plaintext",), **envoy_options):
    node = start_node(fleet)
    picker = Picker(node, *PATIENT, "--fallbacks", 1, *flags)
    picker.wait("indexed_endpoints", ENGINES)
    envoy = Envoy([picker], fleet.engines, **envoy_options)
    roles = {"gateway": picker.process, "node": node.process, "Envoy": envoy.process}
    return Gateway(fleet, envoy.address, roles, picker)


ROLES = ["gateway", "node", "Envoy"]
GATEWAYS = {
    # Always runs, because latencies are relative to it.
    "direct": start_direct,
    "envoy": start_envoy,
    "smg": start_smg,
    "one-command": start_one_command,
    "router": start_router,
    "picker": start_picker,
    "picker-no-bodies": functools.partial(start_picker, response_body=False),
    "picker-tls": functools.partial(start_picker, flags=()),
}


@dataclass(frozen=True)
class Run:
    """One load at one gateway in one round. A unit is a request or a chunk."""

    units_per_second: float
    # The share of a core that clients and engines have used.
    rig_share: float
    # For each unit, by role.
    cpu_seconds: dict[str, float]
    median_latency: float
    requests: int
    failed: int
    blind: int
    renders: int
    prompt_tokens: int
    cached_tokens: int

    @property
    def total_cpu_seconds(self):
        return sum(self.cpu_seconds.values())


async def load_and_time(gateway, load, prepared, timing):
    """Returns the answers, the measured window, and the CPU time in it of the gateway and of this process."""
    window = timing.next_window()
    answers = asyncio.create_task(load.run(gateway.address, prepared, window))
    await sleep_until(window.start)
    before = gateway.cpu_seconds()
    own_before = time.process_time()
    await sleep_until(window.end)
    spent = gateway.cpu_seconds_since(before)
    own_spent = time.process_time() - own_before
    return await answers, window, spent, own_spent


def measure(gateway, load, prepared, timing):
    blind = gateway.blind_picks()
    renders = gateway.fleet.calls(RENDER_PATH)
    answers, window, spent, own_spent = run(
        load_and_time(gateway, load, prepared, timing)
    )
    complete = [answer for answer in answers if answer.is_complete]
    latencies = load.latencies(complete, window)
    assert latencies, f"no request has succeeded; see the logs in {processes.folder()}"
    return Run(
        units_per_second=len(latencies) / window.seconds,
        rig_share=own_spent / window.seconds,
        cpu_seconds={role: total / len(latencies) for role, total in spent.items()},
        median_latency=median(latencies),
        requests=len(answers),
        failed=len(answers) - len(complete),
        blind=gateway.blind_picks() - blind,
        renders=gateway.fleet.calls(RENDER_PATH) - renders,
        prompt_tokens=sum(answer.prompt_tokens for answer in complete),
        cached_tokens=sum(answer.cached_tokens for answer in complete),
    )


@contextlib.contextmanager
def profiling(gateway, name, options):
    """With `--perf`, records the gateway's processes into a file in the folder of the logs."""
    if options.perf is None or not gateway.processes:
        yield
        return
    ids = ",".join(str(process.pid) for process in gateway.processes.values())
    path = processes.folder() / f"{name}.perf"
    command = ["perf", "record", "-o", path, "-p", ids, *options.perf.split()]
    perf = processes.start("perf", *command)
    yield
    perf.send_signal(signal.SIGINT)
    perf.wait()
    print(f"perf report -i {path}", file=sys.stderr)


def measure_rounds(gateways, load_name, options):
    """Returns the runs of each gateway. Each round starts with another gateway."""
    load = LOADS[load_name]
    timing = Timing(load.timing.lead_seconds, options.seconds or load.timing.seconds)
    names = list(gateways)
    prepared = {name: run(load.prepare(gateways[name].address)) for name in names}
    runs = defaultdict(list)
    for number in range(options.rounds):
        print(f"{load_name}, round {number + 1}", file=sys.stderr)
        first = number % len(names)
        for name in names[first:] + names[:first]:
            gateway = gateways[name]
            own_timing = timing if gateway.processes else DIRECT
            with profiling(gateway, f"{name}-{load_name}-{number + 1}", options):
                runs[name].append(measure(gateway, load, prepared[name], own_timing))
    return runs


def with_range(name, values):
    """Returns the columns for the median of the rounds, and for their range."""
    return {
        name: median(values) if values else None,
        f"{name} (min)": min(values, default=None),
        f"{name} (max)": max(values, default=None),
    }


def cost_row(name, runs):
    """Ratios and differences compare runs of the same round."""
    own = runs[name]
    row = {"gateway": name}
    for role in ROLES:
        times = [1e6 * each.cpu_seconds.get(role, 0) for each in own]
        row[f"CPU of {role}, µs"] = median(times) or None
    row["CPU in all, µs"] = median(1e6 * each.total_cpu_seconds for each in own)
    ratios = [
        each.total_cpu_seconds / peer.total_cpu_seconds
        for each, peer in zip(own, runs.get("smg", []), strict=False)
    ]
    delays = [
        1e3 * (each.median_latency - direct.median_latency)
        for each, direct in zip(own, runs["direct"], strict=True)
    ]
    return row | with_range("÷ SMG", ratios) | with_range("added latency, ms", delays)


def check_row(load_name, name, runs, gateway):
    def total(figure):
        return sum(getattr(each, figure) for each in runs)

    unit = LOADS[load_name].unit
    rate = total("units_per_second") / len(runs)
    return {
        "load": load_name,
        "gateway": name,
        "rate": f"{rate:.0f} {unit}s/s",
        "requests": total("requests"),
        "failed": total("failed"),
        "blind picks": total("blind") if gateway.front else None,
        "cached tokens, %": 100 * total("cached_tokens") / total("prompt_tokens"),
        "renders per request": total("renders") / total("requests"),
        "clients and engines, % of a core": 100 * total("rig_share") / len(runs),
    }


def idle_rows(gateways):
    before = {name: gateway.cpu_seconds() for name, gateway in gateways.items()}
    time.sleep(IDLE_SECONDS)
    for name, gateway in gateways.items():
        spent = gateway.cpu_seconds_since(before[name])
        shares = {role: 100 * total / IDLE_SECONDS for role, total in spent.items()}
        columns = {f"{role}, % of a core": shares.get(role) for role in ROLES}
        if spent:
            yield {"gateway": name} | columns


def start_gateway(name, cleanup):
    fleet = InstantFleet(cleanup.enter_context(Publisher(ENGINES)), run)
    cleanup.callback(fleet.stop)
    gateway = GATEWAYS[name](fleet)

    def knows_the_model():
        """Picks are blind until the index has a block."""
        blind = gateway.blind_picks()
        run(LOADS["turn-16kB"].prepare(gateway.address))
        return gateway.blind_picks() == blind

    processes.until(f"{name} picks with the index", knows_the_model)
    return gateway


def measure_all(options):
    with contextlib.ExitStack() as cleanup:
        cleanup.enter_context(processes.scope("bench-gateway-cost"))
        names = dict.fromkeys(["direct", *options.gateways])
        gateways = {name: start_gateway(name, cleanup) for name in names}
        tables = {}
        checks = []
        for load in options.loads:
            runs = measure_rounds(gateways, load, options)
            tables[load] = [cost_row(name, runs) for name in options.gateways]
            checks += [
                check_row(load, name, runs[name], gateways[name])
                for name in options.gateways
            ]
        return tables | {"idle": list(idle_rows(gateways)), "checks": checks}


def parse_options():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--gateways",
        nargs="+",
        choices=[name for name in GATEWAYS if name != "direct"],
        default=["envoy", "smg", "one-command", "router", "picker", "picker-no-bodies"],
    )
    parser.add_argument(
        "--loads",
        nargs="+",
        choices=LOADS,
        default=["short-chat", "turn-400kB", "chunk"],
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--seconds", type=int, help="the measured time of each run; by default 2 or 4"
    )
    parser.add_argument(
        "--perf",
        metavar="FLAGS",
        help="profile each run with `perf record`, such as --perf='-e cpu-clock -g'",
    )
    return parser.parse_args()


options = parse_options()
tools.ENVOY.install()
if "smg" in options.gateways:
    SMG.install()
processes.isolate_network()
run = start_event_loop()
load_average = os.getloadavg()[0]
tables = measure_all(options)
conditions = {
    "engines": ENGINES,
    "rounds": options.rounds,
    "cores": os.cpu_count(),
    "load average at the start": load_average,
}
print_results(conditions, tables)
if any(row["failed"] or row["blind picks"] for row in tables["checks"]):
    sys.exit("requests have failed or picks were blind; see the table `checks`")
