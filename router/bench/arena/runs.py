"""What the arena's benchmarks share: the file of finished runs, counters, and intervals."""

import hashlib
import json
import math
import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, stdev

from rig import TARGET, processes, tools, web
from rig.processes import until
from router.bench.arena.loads import ask_briefly

# The factors of Student's t for an interval of 95 %, by the number of seeds. More seeds use the last one.
T_FACTORS = dict(
    enumerate([12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23, 2.20], 2)
)
# A run is disturbed if other programs use a larger share of the machine. An idle one has a few percent.
DISTURBED_SHARE = 0.1
TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True)
class Case:
    load: str
    router: str
    seed: int

    def __str__(self):
        return f"{self.load}; {self.router}; seed {self.seed}"

    @property
    def folder_name(self):
        return re.sub(r"\W+", "-", str(self))


def rotated(routers, turn):
    """Returns the routers in their order for a turn. Each goes first in turn, so a drift of the machine favours none."""
    first = turn % len(routers)
    return routers[first:] + routers[:first]


def add_run_arguments(parser, seeds, file_name):
    """Adds the flags that choose the seeds, and the finished runs to keep."""
    parser.add_argument(
        "--seeds", nargs="+", type=int, default=seeds, help="default: %(default)s"
    )
    add_file_arguments(parser, file_name)


def add_file_arguments(parser, file_name):
    """Adds the flags that choose the finished runs to keep."""
    parser.add_argument(
        "--runs",
        type=Path,
        default=TARGET / file_name,
        help="the file of finished runs; delete it to measure everything again (default: %(default)s)",
    )
    parser.add_argument(
        "--repeat-disturbed",
        action="store_true",
        help="repeat the finished runs during which other programs kept the machine busy",
    )


class Runs:
    """A file with a line of JSON for each finished run. The last line of a case counts."""

    def __init__(self, path, conditions):
        """`conditions` returns the settings and versions of a case. A run is repeated if they have changed."""
        self.path = path
        self.conditions = conditions
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        lines = path.read_text().splitlines()
        self.by_key = {run["key"]: run for run in map(json.loads, lines)}

    def get(self, case):
        return self.by_key.get(self._key(case))

    def due(self, cases, repeat_disturbed):
        """Returns the cases that must still be measured."""

        def is_due(case):
            run = self.get(case)
            return run is None or (repeat_disturbed and is_disturbed(run))

        return [case for case in cases if is_due(case)]

    def add(self, case, figures):
        run = {**vars(case), **figures, "key": self._key(case)}
        self.by_key[run["key"]] = run
        with self.path.open("a") as file:
            print(json.dumps(run), file=file)

    def _key(self, case):
        conditions = [*self.conditions(case), case.seed, tools.VLLM.folder.name]
        return hashlib.sha256(repr(conditions).encode()).hexdigest()[:16]


def session_ticks(sessions: set[int]) -> int:
    """Returns the clock ticks of the running processes in these sessions. See proc_pid_stat(5) for the fields."""
    ticks = 0
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(FileNotFoundError, ProcessLookupError):
            fields = path.read_text().rpartition(")")[2].split()
            if int(fields[3]) in sessions:
                ticks += int(fields[11]) + int(fields[12])
    return ticks


@dataclass(frozen=True)
class CpuTicks:
    """Clock ticks of all cores since the machine started."""

    total: int
    # Includes the time that a hypervisor gave to other machines.
    busy: int
    # Of this process, and of the running processes that it has started.
    own: int

    @classmethod
    def read(cls):
        """See proc_stat(5) for the fields."""
        machine = [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]
        idle = sum(machine[3:5])
        sessions = {
            process.pid for scope in processes.scopes for process in scope.processes
        }
        own = session_ticks(sessions) + round(time.process_time() * TICKS_PER_SECOND)
        return cls(total=sum(machine), busy=sum(machine) - idle, own=own)

    def shares_since(self, earlier):
        total = self.total - earlier.total
        busy = self.busy - earlier.busy
        own = self.own - earlier.own
        return {"busy": busy / total, "busy_with_others": max(busy - own, 0) / total}


class Counter:
    """The growth of one of vLLM's counters at each engine."""

    def __init__(self, engines, name):
        self.engines = engines
        self.series = f"vllm:{name}"
        self.start = self._read()

    def growth(self):
        pairs = zip(self.start, self._read(), strict=True)
        return [round(now - start) for start, now in pairs]

    def _read(self):
        return [web.metric(engine.address, self.series) for engine in self.engines]


def wait_until_all_engines_are_used(addresses, engines):
    """Peers add engines in the background, also after they report that they are ready."""
    requests = Counter(engines, "request_success_total")
    destinations = addresses * 2 * len(engines)

    def has_used_all():
        with ThreadPoolExecutor(len(destinations)) as pool:
            list(pool.map(ask_briefly, destinations))
        return all(requests.growth())

    until("the router has used every engine", has_used_all)


def start_with_empty_caches(router, engines, fleet):
    """Starts a router in the current scope, clears the engines' caches, and returns the addresses of its replicas."""
    addresses = router.start(engines, fleet)
    wait_until_all_engines_are_used(addresses, engines)
    for engine in engines:
        engine.clear_cache()
    return addresses


def is_disturbed(run):
    return run["busy_with_others"] > DISTURBED_SHARE


def interval(ratios):
    """Returns the geometric mean, and the ends of its interval of 95 %. One seed has none."""
    logarithms = mean_interval([math.log(ratio) for ratio in ratios])
    return [None if value is None else math.exp(value) for value in logarithms]


def mean_interval(values):
    """Returns the mean, and the ends of its interval of 95 %. One seed has none."""
    centre = mean(values)
    if len(values) == 1:
        return centre, None, None
    factor = T_FACTORS[min(len(values), max(T_FACTORS))]
    margin = factor * stdev(values) / math.sqrt(len(values))
    return centre, centre - margin, centre + margin


def verdict(low, high):
    if low is None or low <= 1 <= high:
        return "no significant difference"
    return "lower" if high < 1 else "higher"


def with_interval(name, ratio, low, high):
    return {name: ratio, f"{name} (low)": low, f"{name} (high)": high}


def with_range(name, value, by_seed):
    return {name: value, f"{name} (min)": min(by_seed), f"{name} (max)": max(by_seed)}
