"""A small router for chats and completions, which chooses engines by their prefix matches.

Usage: python match_router.py HOST:PORT [HOST:PORT...]
"""

import json
import time
from collections import OrderedDict

import aiohttp
from forwarding import log, main
from policy import Engine, Turn, choose

from kvindex import CallError

MAX_CONVERSATIONS = 100_000
COOLDOWN_SECONDS = 5


class MatchRouter:
    def __init__(self, index, args):
        self.index = index
        self.engines = [Engine(address) for address in args.engines]
        self.last_turns = OrderedDict()
        # The addresses of the engines that have served no request since a status 5xx.
        self.suspects = set()

    async def route(self, request):
        answer = await self.match(request.prompt)
        conversation = conversation_key(request)
        last_turn = self.last_turns.get(conversation)
        engine = choose(self.candidates(request), answer, request.tokens, last_turn)

        worker = answer.worker(engine.address) if answer else None
        matched = worker.matched_tokens if worker else 0
        log.info("%s should have %d tokens cached", engine.address, matched)
        engine.in_flight += 1
        try:
            return await request.forward(engine.address)
        except aiohttp.ClientResponseError:
            # The request itself may be the cause of a 5xx, so the cooldown waits for its retry.
            self.suspects.add(engine.address)
            raise
        except aiohttp.ClientError:
            self.start_cooldown([engine.address])
            raise
        finally:
            engine.in_flight -= 1
            if request.was_accepted:
                self.suspects.discard(engine.address)
                self.start_cooldown(request.tried[:-1])
                self.remember(conversation, Turn(engine.address, request.tokens))
            self.index.served(worker, request.cached_tokens)  # for `kvindex hits`

    def candidates(self, request):
        """A retry avoids suspects. Two broken engines would otherwise get both attempts of each request."""
        if not request.tried:
            return self.engines
        untried = [one for one in self.engines if one.address not in request.tried]
        now = time.monotonic()
        usable = [
            one for one in untried if not one.drained and one.cooldown_until <= now
        ]
        return [one for one in usable if one.address not in self.suspects] or untried

    def start_cooldown(self, addresses):
        for engine in self.engines:
            if engine.address in addresses:
                engine.cooldown_until = time.monotonic() + COOLDOWN_SECONDS

    async def match(self, prompt):
        try:
            return await self.index.match(prompt) if prompt else None
        except CallError as error:  # The prompt exceeds a limit of the node.
            log.warning("routing without a match: %s", error)
            return None

    def remember(self, conversation, turn):
        if conversation is not None:
            self.last_turns[conversation] = turn
            self.last_turns.move_to_end(conversation)
        if len(self.last_turns) > MAX_CONVERSATIONS:
            self.last_turns.popitem(last=False)


def conversation_key(request):
    """Identifies a conversation by its session id, or else by its messages before the first answer."""
    if request.session_id:
        return hash(request.session_id)
    messages = request.body.get("messages")
    if not isinstance(messages, list):
        return None
    opening = []
    has_question = False
    for message in messages:
        role = message.get("role") if isinstance(message, dict) else None
        if role == "assistant" and has_question:
            break
        has_question |= role == "user"
        opening.append(message)
    return hash(json.dumps(opening))


if __name__ == "__main__":
    main(MatchRouter)
