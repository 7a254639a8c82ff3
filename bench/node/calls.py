"""The CPU time of a query and of `Schedule`, by model and fleet size, and with a long queue."""

import contextlib
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from itertools import count, product

from bench.node.engines import (
    HYBRIDS,
    PLAIN,
    SHARED_TEXT,
    TWO_TIERS,
    Engine,
    Model,
    Prefixes,
)
from bench.node.measured import (
    MODEL,
    MeasuredNode,
    Program,
    Sample,
    in_turn,
    kvindex,
    microseconds,
    progress,
    ratio_columns,
)
from rig import processes
from rig.background import repeating

PROMPT_TOKENS = 4000
PACKED_TEXT = kvindex.token_prompt(MODEL, SHARED_TEXT).token_ids_le
BEST = 16
CALLERS = 2
# Registrations that overlap share a log entry, which shortens the setup.
LOADERS = 4
# The waiting requests may use only these engines. Each has a prefill that outlasts the measurement.
BUSY_ENGINES = [f"engine-{number}" for number in range(8)]
LONG_PREFILL_TOKENS = 4_000_000
WAITING_CLIENT = 1
# Above all tokens that the engines hold.
numbers = count(1_000_000)


class Call(StrEnum):
    BEST = "best 16"
    LENGTHS = "all lengths"
    ROWS = "all rows"
    SCHEDULE = "Schedule"


QUERY_OPTIONS = {
    Call.BEST: {"lengths": False},
    Call.LENGTHS: {},
    Call.ROWS: {"top_k": 0, "lengths": False},
}


@dataclass(frozen=True)
class Fleet:
    model: Model
    engines: int
    prefixes: Prefixes


def prompt():
    """Returns the shared text with an ending that no other prompt has."""
    own_tokens = PROMPT_TOKENS - len(SHARED_TEXT)
    own_part = next(numbers).to_bytes(4, "little") * own_tokens
    return kvindex.token_prompt(MODEL, PACKED_TEXT + own_part)


class Caller:
    """Sends calls to one node, and knows their right answers."""

    def __init__(self, node, matched_tokens):
        self.node = node
        self._matched_tokens = matched_tokens
        names = list(matched_tokens)
        self._selection = kvindex.EngineList(names).without(names[-1])

    def _query(self, call):
        answer = self.node.client.match(prompt(), skip_hits=True, **QUERY_OPTIONS[call])
        assert answer, answer
        return answer

    def schedule(self):
        with self.node.client.schedule(
            prompt(),
            self._selection,
            conversation=str(next(numbers)),
            streamed=True,
            queue_timeout_ms=0,
        ) as reservation:
            assert reservation, reservation
            engine = reservation.engine
            # A prefill that ends at once would teach the scheduler that no request needs to wait.
            reservation.cancel()
        assert engine.device_tokens == self._matched_tokens[engine.worker_id], engine

    def send(self, call):
        if call == Call.SCHEDULE:
            self.schedule()
        else:
            self._query(call)

    def check_queries(self):
        """Fails unless each form of a query has the engines' own matches."""
        right = self._matched_tokens
        rows = self._query(Call.ROWS).workers
        assert {row.worker_id: row.matched_tokens for row in rows} == right
        lengths = self._query(Call.LENGTHS).lengths
        assert {name: row.matched_tokens for (name, _), row in lengths.items()} == right
        best = sorted(right, key=lambda name: (-right[name], name))[:BEST]
        assert [row.worker_id for row in self._query(Call.BEST).workers] == best

    def sample(self, send, seconds):
        """Repeats `send` for this time, and returns the node's CPU time."""
        deadline = time.monotonic() + seconds

        def repeat(_):
            for calls in count(1):
                send()
                if time.monotonic() > deadline:
                    return calls

        before = self.node.cpu_seconds()
        with ThreadPoolExecutor(CALLERS) as pool:
            calls = sum(pool.map(repeat, range(CALLERS)))
        return Sample(self.node.cpu_seconds() - before, calls)


def start(fleet, programs):
    """Starts a node of each program with this fleet. Returns their callers."""
    progress(f"loading {fleet.engines} engines: {fleet.model.name}, {fleet.prefixes}")
    nodes = {program: MeasuredNode(path) for program, path in programs.items()}

    def load(number):
        engine = Engine(fleet.model, number, fleet.prefixes)
        payload = engine.payload()
        for node in nodes.values():
            node.register(engine.name)
            node.publish(engine.name, 0, payload)
        return engine.name, engine.matched_tokens()

    with ThreadPoolExecutor(LOADERS) as pool:
        matched_tokens = dict(pool.map(load, range(fleet.engines)))
    callers = {program: Caller(node, matched_tokens) for program, node in nodes.items()}
    for caller in callers.values():
        caller.check_queries()
        # The first call sends the engines' names.
        caller.schedule()
    return callers


@contextlib.contextmanager
def running(programs_by_fleet):
    """Yields the callers by fleet and program."""
    with processes.scope("bench-node-calls"), contextlib.ExitStack() as clients:
        callers = {}
        for fleet, programs in programs_by_fleet.items():
            for program, caller in start(fleet, programs).items():
                clients.enter_context(caller.node.client)
                callers[fleet, program] = caller
        yield callers


def only_measured(programs):
    return {Program.MEASURED: programs[Program.MEASURED]}


def sample_in_turn(fleets, programs, size):
    """Returns the samples by call, fleet and program. Each round has one of each."""
    samples = defaultdict(list)
    # Loading takes most of the time, so the earlier program gets only the plain fleets and those of the middle size.
    _, middle, _ = size.engines
    programs_by_fleet = {}
    for fleet in fleets:
        is_compared = fleet.model == PLAIN or fleet.engines == middle
        programs_by_fleet[fleet] = programs if is_compared else only_measured(programs)
    with running(programs_by_fleet) as callers:
        for round_number, call in product(range(size.rounds), Call):
            progress(f"round {round_number + 1}: {call}")
            for (fleet, program), caller in in_turn(callers.items(), round_number):
                sample = caller.sample(partial(caller.send, call), size.sample_s)
                samples[call, fleet, program].append(sample)
    return dict(samples)


def by_fleet(programs, size):
    """Returns a table for each call, with a row for each fleet."""
    few, middle, _ = size.engines
    different = [
        Fleet(model, engines, Prefixes.DIFFERENT)
        for engines, model in product(size.engines, [PLAIN, *HYBRIDS, TWO_TIERS])
    ]
    equal = [Fleet(model, middle, Prefixes.EQUAL) for model in [PLAIN, *HYBRIDS]]
    # Idle nodes need CPU time too, so only those that are compared run together.
    samples = sample_in_turn(different, programs, size)
    samples |= sample_in_turn(equal, programs, size)

    def row(call, fleet):
        def measured(**changes):
            return samples.get((call, replace(fleet, **changes), Program.MEASURED))

        own = measured()
        earlier = samples.get((call, fleet, Program.EARLIER))
        return {
            "engines": fleet.engines,
            "prefixes": fleet.prefixes,
            "model": fleet.model.name,
            "µs": microseconds(own),
            **ratio_columns("÷ plain", own, measured(model=PLAIN)),
            **ratio_columns("÷ smallest fleet", own, measured(engines=few)),
            "earlier program, µs": earlier and microseconds(earlier),
            **ratio_columns("÷ earlier program", own, earlier),
        }

    return {call: [row(call, fleet) for fleet in different + equal] for call in Call}


def waiting_requests(node):
    models = node.call("/v1/schedule")["models"]
    return sum(model["waiting_requests"] for model in models)


def submit(node, engines, **fields):
    """Submits a request with a prompt of its own. Returns at once, also if the request waits."""
    request = {
        "prompt": {"model": MODEL, "token_ids": [next(numbers)] * PROMPT_TOKENS},
        "candidates": [{"names": engines}],
        "streamed": True,
        "lease_ms": 600_000,
        "client_id": WAITING_CLIENT,
    }
    return node.call("/v1/schedule", request | fields)


@contextlib.contextmanager
def queue_of(node, length):
    """Keeps `length` requests waiting, for one client that polls."""
    for engine in BUSY_ENGINES:
        submit(node, [engine], total_tokens=LONG_PREFILL_TOKENS, queue_timeout_ms=0)
    if length == 0:
        yield
        return

    def add_request():
        return submit(
            node, BUSY_ENGINES, client_id=WAITING_CLIENT, queue_timeout_ms=300_000
        )

    poll = {
        "model": MODEL,
        "client_id": WAITING_CLIENT,
        "wait_list_id": add_request()["wait_list_id"],
    }
    with repeating(lambda: node.call("/v1/poll_decisions", poll), 0.01):
        for _ in range(length - 1):
            add_request()
        yield


def under_steady_load(programs, size):
    """Returns the table of `Schedule` with the hit statistics, and with a queue.

    The statistics sample a number of calls for each second, so short turns would overstate their cost. Each row
    therefore has the machine to itself.
    """
    few, _, many = size.engines
    rows = []
    first = None
    for engines, waiting in [(few, 0), (many, 0), (few, size.waiting)]:
        fleet = Fleet(PLAIN, engines, Prefixes.EQUAL)
        with running({fleet: only_measured(programs)}) as callers:
            [caller] = callers.values()
            with queue_of(caller.node, waiting):
                assert waiting_requests(caller.node) == waiting
                send = caller.schedule
                samples = [
                    caller.sample(send, size.steady_s) for _ in range(size.rounds)
                ]
                still_waiting = waiting_requests(caller.node)
        first = first or samples
        rows.append(
            {
                "engines": engines,
                "waiting requests": waiting,
                "waiting requests (at the end)": still_waiting,
                "µs": microseconds(samples),
                **ratio_columns("÷ first row", samples, first),
            }
        )
    return {"steady load": rows}
