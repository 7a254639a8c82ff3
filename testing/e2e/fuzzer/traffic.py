"""The requests of a scenario: conversations, questions about documents, repeats, and bursts of equal requests."""

import random
from array import array
from dataclasses import dataclass, field, replace

CONVERSATIONS = 12
MAX_CONVERSATION_TOKENS = 5000
IMAGE_TOKEN = 9
BURST = 4
ADAPTERS = ("a", "b")


@dataclass(frozen=True)
class Image:
    identifier: str
    offset: int
    length: int


@dataclass(frozen=True)
class Prompt:
    tokens: array
    salt: str | None = None
    adapter: str | None = None
    images: tuple[Image, ...] = ()


@dataclass
class Request:
    kind: str
    prompt: Prompt
    answer_tokens: int = 1
    # Requests with equal seeds get equal answers.
    answer_seed: float = 0
    has_full_report: bool = False
    # The engine's answer, once the request has ended.
    answer: list[int] = field(default_factory=list)

    def with_answer(self, dropped=0):
        """Returns the prompt, followed by the answer without its first `dropped` tokens."""
        answer = array("I", self.answer[dropped:])
        return replace(self.prompt, tokens=self.prompt.tokens + answer)


class Traffic:
    def __init__(self, scenario):
        self._scenario = scenario
        self._dice = random.Random(f"traffic {scenario.seed}")
        self._systems = [self._tokens(scenario.shared_tokens) for _ in range(2)]
        self._documents = [self._opening(600, 3500) for _ in range(scenario.documents)]
        self._last_turns = {}
        self._recent = []

    def next_requests(self):
        """Returns the requests that arrive together. The caller sets their answers."""
        kinds = ["turn", "question", "repeat", "burst"]
        kind = self._dice.choices(kinds, self._scenario.mix)[0]
        conversation = self._dice.randrange(CONVERSATIONS)
        if kind == "turn":
            prompt = self._next_turn(conversation)
        elif kind == "repeat" and self._recent:
            prompt = self._dice.choice(self._recent[-20:])
        else:
            prompt = self._question()
        self._recent.append(prompt)

        answer_tokens = self._dice.choice([1, 2, 5, 20, 20, 70])
        if kind == "turn":
            answer_tokens += self._scenario.reasoning_tokens
        is_greedy = self._dice.random() < 0.5
        requests = []
        for _ in range(BURST if kind == "burst" else 1):
            answer_seed = len(prompt.tokens) if is_greedy else self._dice.random()
            has_full_report = self._dice.random() < self._scenario.full_reports
            requests.append(
                Request(kind, prompt, answer_tokens, answer_seed, has_full_report)
            )
        if kind == "turn":
            self._last_turns[conversation] = requests[0]
        return requests

    def _next_turn(self, conversation):
        own_tokens = MAX_CONVERSATION_TOKENS * self._scenario.text_scale
        limit = self._scenario.shared_tokens + own_tokens
        last = self._last_turns.get(conversation)
        if last and len(last.prompt.tokens) < limit:
            history = last.with_answer(dropped=self._scenario.reasoning_tokens)
            return self._extended(history, 20, 700)
        return self._opening(20, 900)

    def _question(self):
        popularity = [1 / rank for rank in range(1, len(self._documents) + 1)]
        document = self._dice.choices(self._documents, popularity)[0]
        question = self._extended(document, 10, 300)
        closing = array("I", range(self._scenario.closing_tokens))
        return replace(question, tokens=question.tokens + closing)

    def _opening(self, shortest, longest):
        # Every choice is drawn, so that a setting changes nothing else of the traffic.
        salt = self._dice.choice([None, "one", "another"])
        adapter = self._dice.choice([None, *ADAPTERS])
        system = Prompt(
            self._dice.choice(self._systems),
            salt=salt if self._scenario.salts else None,
            adapter=adapter if self._scenario.adapters else None,
        )
        return self._extended(system, shortest, longest)

    def _extended(self, prompt, shortest, longest):
        """Returns the prompt with further text, and sometimes with an image before it."""
        has_image = self._dice.random() < 0.25
        number = self._dice.randrange(6)
        if has_image and self._scenario.images:
            image = Image(f"{number:064x}", len(prompt.tokens), 64 + 100 * number)
            placeholders = array("I", [IMAGE_TOKEN]) * image.length
            prompt = replace(
                prompt,
                tokens=prompt.tokens + placeholders,
                images=(*prompt.images, image),
            )
        length = self._dice.randint(shortest, longest) * self._scenario.text_scale
        return replace(prompt, tokens=prompt.tokens + self._tokens(length))

    def _tokens(self, count):
        return array("I", array("H", self._dice.randbytes(2 * count)))
