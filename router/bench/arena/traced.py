"""Long conversations of coding agents from a trace, with all lengths and all times divided by constant factors.

Before scaling, this is the simulation's load: five agents for each engine, whose contexts nearly fill its cache. As
there, a prompt consists of the trace's blocks, and does not contain the text of earlier answers.

The trace's format is described in crates/emulator/src/trace.rs.
"""

import gzip
import hashlib
import json
import random
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from threading import Event

from rig.engines import Vllm
from router.bench.arena import loads
from router.bench.arena.loads import WORDS, Answer, Fleet
from router.bench.arena.routers import KEY_HEADER

type Message = dict[str, str]

GZIP_MAGIC = b"\x1f\x8b"
TOKENS_PER_BLOCK = 512
# The blocks that form the system prompt. Nearly all sessions share them.
SYSTEM_BLOCKS = 8
# The tokens of a turn besides the user's text: the chat template's for two messages, and an answer of one word.
TEMPLATE_TOKENS = 12
# The usual duration of a request before scaling. It only weights the turns at which agents begin.
REQUEST_SECONDS = 11


@dataclass(frozen=True)
class Turn:
    """A request of the trace, before scaling."""

    # The time since the end of the previous answer.
    pause_seconds: float
    # The ids of the prompt's full blocks. A partial block is left out, because the next turn has another id for it.
    blocks: tuple[int, ...]
    answer_tokens: int


class Trace:
    """The sessions of a trace. Its `repr` identifies the content, so that the file may move between two runs."""

    def __init__(self, path: Path) -> None:
        """Reads a file, which may be compressed with gzip. Raises `ValueError` unless it is a trace of sessions."""
        content = path.read_bytes()
        if content.startswith(GZIP_MAGIC):
            content = gzip.decompress(content)
        self.digest = hashlib.sha256(content).hexdigest()[:16]
        self.sessions = parse_sessions(content)
        sessions_by_block: Counter[int] = Counter()
        for session in self.sessions:
            sessions_by_block.update(
                {block for turn in session for block in turn.blocks}
            )
        self.shared_blocks = {
            block for block, sessions in sessions_by_block.items() if sessions > 1
        }

    def __repr__(self) -> str:
        return f"Trace({self.digest})"


def parse_sessions(content: bytes) -> list[list[Turn]]:
    sessions: dict[int, list[Turn]] = {}
    for number, line in enumerate(content.splitlines(), 1):
        if not line.strip():
            continue
        try:
            request = json.loads(line)
            full_blocks = max(request["input_length"] // TOKENS_PER_BLOCK, 1)
            turn = Turn(
                pause_seconds=request["delay"] / 1000,
                blocks=tuple(request["hash_ids"][:full_blocks]),
                answer_tokens=request["output_length"],
            )
            sessions.setdefault(request["session"], []).append(turn)
        except (KeyError, TypeError, ValueError) as error:
            fields = "session, delay, input_length, output_length and hash_ids"
            raise ValueError(f"line {number} must be JSON with {fields}") from error
    if not sessions:
        raise ValueError("the trace has no requests")
    return list(sessions.values())


class Conversation:
    """One replay of a session. Only the blocks that sessions share have the same text in another replay."""

    def __init__(
        self,
        name: str,
        session: list[Turn],
        shared_blocks: set[int],
        block_tokens: int,
        seed: int,
    ) -> None:
        self.name = name
        self._shared_blocks = shared_blocks
        self._block_tokens = block_tokens
        self._seed = seed
        self._last_blocks = {turn.blocks[-1] for turn in session}
        self._words_by_block: dict[int, list[str]] = {}

    def messages(self, turn: Turn) -> list[Message]:
        """Returns a turn's prompt. A message ends wherever a turn of the session does, so later turns only append."""
        system_blocks = turn.blocks[:SYSTEM_BLOCKS]
        words = [word for block in system_blocks for word in self._words(block)]
        messages = [{"role": "system", "content": " ".join(words)}]
        words = []
        for block in turn.blocks[SYSTEM_BLOCKS:]:
            words += self._words(block)
            if block not in self._last_blocks:
                continue
            if len(messages) > 1:
                messages.append({"role": "assistant", "content": words[0]})
            text = " ".join(words[TEMPLATE_TOKENS:])
            messages.append({"role": "user", "content": text})
            words = []
        return messages

    def _words(self, block: int) -> list[str]:
        if block not in self._words_by_block:
            owner = self._seed if block in self._shared_blocks else self.name
            source = random.Random(f"{owner} {block}")
            self._words_by_block[block] = source.choices(WORDS, k=self._block_tokens)
        return self._words_by_block[block]


@dataclass(frozen=True)
class Request:
    """A scaled turn."""

    session_id: str
    pause_seconds: float
    messages: list[Message]
    answer_tokens: int


@dataclass(frozen=True)
class TracedAgents:
    """Each agent replays one random session after the other."""

    trace: Trace
    # Divides all lengths. A block must keep more than `TEMPLATE_TOKENS`.
    token_factor: int = 16
    # Divides the trace's pauses and the engines' times.
    time_factor: float = 20
    agents: int = 20

    # The simulation's values, before scaling. The sleeping forward pass is linear, so its times are means: a token's
    # includes attention over a mean context, and a step's includes reading two contexts.
    cache_tokens: int = 512_000
    step_tokens: int = 8192
    step_seconds: float = 0.0167
    token_seconds: float = 148e-6
    longest_pause_seconds: float = 120

    # These times are not scaled. The agents begin within the ramp, which is part of the warm-up.
    ramp_seconds: float = 7.5
    warm_up_seconds: float = 15
    measured_seconds: float = 300

    @property
    def fleet(self) -> Fleet:
        return Fleet(
            cache_tokens=self.cache_tokens // self.token_factor,
            step_tokens=self.step_tokens // self.token_factor,
            slots=32,
        )

    @property
    def seconds(self) -> float:
        """Returns the time in which the agents send requests."""
        return self.warm_up_seconds + self.measured_seconds

    def set_speed(self, engines: list[Vllm]) -> None:
        """A decode step stands for `token_factor` steps, and a full prefill step for one."""
        decode_step = self.step_seconds * self.token_factor
        full_step = self.step_seconds + self.step_tokens * self.token_seconds
        token = (full_step - decode_step) / self.fleet.step_tokens
        loads.set_speed(
            engines, decode_step / self.time_factor, token / self.time_factor
        )

    def requests(self, seed: int, agent: int) -> Iterator[Request]:
        """Yields an agent's requests without end. They depend only on the seed and on the agent's number."""
        script = random.Random(f"{seed} {agent}")
        session, first_turn = self._random_moment(script)
        for number in count():
            conversation = Conversation(
                name=f"{seed}-{agent}-{number}",
                session=session,
                shared_blocks=self.trace.shared_blocks,
                block_tokens=TOKENS_PER_BLOCK // self.token_factor,
                seed=seed,
            )
            for turn in session[first_turn:]:
                yield Request(
                    session_id=conversation.name,
                    pause_seconds=self._pause(turn) / self.time_factor,
                    messages=conversation.messages(turn),
                    answer_tokens=max(round(turn.answer_tokens / self.token_factor), 1),
                )
            session = script.choice(self.trace.sessions)
            first_turn = 0

    def play(self, addresses: list[str], seed: int) -> tuple[int, list[Answer]]:
        """Returns the number of all requests, and the answers to those that were sent after the warm-up."""
        warm_up_end = time.monotonic() + self.warm_up_seconds
        stop = Event()
        with ThreadPoolExecutor(self.agents) as pool:
            try:
                agents = [
                    pool.submit(self._converse, addresses, seed, agent, stop)
                    for agent in range(self.agents)
                ]
                wait(agents, self.seconds, FIRST_EXCEPTION)
            finally:
                stop.set()
        answers = [answer for agent in agents for answer in agent.result()]
        measured = [answer for answer in answers if answer.sent >= warm_up_end]
        return len(answers), measured

    def _converse(
        self, addresses: list[str], seed: int, agent: int, stop: Event
    ) -> list[Answer]:
        dice = random.Random(f"{seed} {agent} replicas")
        ramp = dice.uniform(0, self.ramp_seconds)
        answers: list[Answer] = []
        for request in self.requests(seed, agent):
            if stop.wait(request.pause_seconds if answers else ramp):
                break
            replica = dice.choice(addresses)
            headers = {KEY_HEADER: request.session_id}
            answer = loads.ask(
                replica, request.messages, request.answer_tokens, headers
            )
            answers.append(answer)
        return answers

    def _random_moment(self, script: random.Random) -> tuple[list[Turn], int]:
        """Returns a session and the index of a turn, weighted by duration, so that a run begins in the steady state."""
        moments = [
            (session, index)
            for session in self.trace.sessions
            for index in range(len(session))
        ]
        durations = [
            REQUEST_SECONDS + self._pause(session[index]) for session, index in moments
        ]
        return script.choices(moments, durations)[0]

    def _pause(self, turn: Turn) -> float:
        return min(turn.pause_seconds, self.longest_pause_seconds)
