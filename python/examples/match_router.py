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

    async def route(self, request):
        answer = await self.match(request.prompt)
        conversation = conversation_key(request)
        last_turn = self.last_turns.get(conversation)
        untried = [one for one in self.engines if one.address not in request.tried]
        engine = choose(untried, answer, request.tokens, last_turn)

        worker = answer.worker(engine.address) if answer else None
        matched = worker.matched_tokens if worker else 0
        log.info("%s should have %d tokens cached", engine.address, matched)
        engine.in_flight += 1
        try:
            return await request.forward(engine.address)
        except aiohttp.ClientError:
            engine.cooldown_until = time.monotonic() + COOLDOWN_SECONDS
            raise
        finally:
            engine.in_flight -= 1
            if request.was_accepted:
                self.remember(conversation, Turn(engine.address, request.tokens))
            self.index.served(worker, request.cached_tokens)  # for `kvindex hits`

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
