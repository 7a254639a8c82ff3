"""Conversations stay at the engine that has them, also if the routers have not seen all of their turns.

A new router and node find a conversation's engine. Branches keep theirs behind four replicas.
"""

import json
import random
import secrets

import pytest

from rig import web
from rig.endpoints import SimulatedEngine
from rig.gateway import PATIENT, Router
from rig.processes import until

CHAT = "/v1/chat/completions"
ENGINES = 4
# The end of a prompt that an engine computes again: a partial block, and the template's last tokens.
SLACK_TOKENS = 48


def message(role, size):
    return {"role": role, "content": secrets.token_hex(size // 2)}


class Conversation:
    def __init__(self, messages):
        self.messages = list(messages)
        self.prompt_tokens = 0

    def take_turn(self, address, size=400):
        """Sends a new message of `size` bytes. Returns whether the engine had cached the previous turn."""
        self.messages.append(message("user", size))
        body = {"model": "simulated", "messages": self.messages, "max_tokens": 2}
        answer = json.loads(web.call(address, CHAT, body))
        self.messages.append(answer["choices"][0]["message"])
        usage = answer["usage"]
        cached = usage["prompt_tokens_details"]["cached_tokens"]
        is_hit = cached >= self.prompt_tokens - SLACK_TOKENS
        self.prompt_tokens = usage["prompt_tokens"]
        return is_hit


class Fleet:
    def __init__(self, node, replicas):
        self.node = node
        self.engines = [SimulatedEngine(node) for _ in range(ENGINES)]
        self.routers = [Router(node, *PATIENT) for _ in range(replicas)]
        for router in self.routers:
            router.wait("indexed_endpoints", ENGINES)

    def start_conversations(self, shared_messages, size):
        """Sends a turn of three conversations to each engine, past the routers, and waits for its events."""
        conversations = []
        for engine in self.engines * 3:
            conversation = Conversation(shared_messages)
            conversation.take_turn(engine.address, size)
            conversations.append(conversation)
        for engine in self.engines:
            # An engine publishes its events in order, so it is enough to wait for a last prompt.
            tokens = list(secrets.token_bytes(64))
            body = {"model": "simulated", "prompt": tokens, "max_tokens": 1}
            web.call(engine.address, "/v1/completions", body)
            until(
                "the index has the engine's events",
                lambda tokens=tokens: any(
                    row["matched_tokens"]
                    for row in self.node.match("simulated", tokens)
                ),
            )
        # Another order, so that round robin cannot pass.
        random.Random(1).shuffle(conversations)
        return conversations


@pytest.mark.parametrize("system_size", [3000, 12_000, 40_000])
def test_a_new_router_and_node_find_the_engine_of_a_conversation(node, system_size):
    """Regression test: the router asked the index only about the system prompt if that was most of the prompt."""
    fleet = Fleet(node, replicas=1)
    conversations = fleet.start_conversations([message("system", system_size)], 8000)
    (router,) = fleet.routers
    assert all([each.take_turn(router.address) for each in conversations])


def test_branches_of_a_conversation_keep_their_engines_behind_four_replicas(node):
    fleet = Fleet(node, replicas=4)
    trunk = [message("system", 9000), message("user", 1000), message("assistant", 20)]
    # A replica learns that a conversation branches when it has routed two of its branches.
    for router in fleet.routers * 3:
        Conversation(trunk).take_turn(router.address)
    branches = fleet.start_conversations(trunk, 6000)
    draws = random.Random(2)
    hits = [
        branch.take_turn(draws.choice(fleet.routers).address)
        for _ in range(4)
        for branch in branches
    ]
    assert all(hits), hits
