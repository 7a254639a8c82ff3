"""A small router for chats and completions, in which kvindex chooses the engine.

Usage: python schedule_router.py MODEL HOST:PORT [HOST:PORT...]
"""

import random
from itertools import count

from forwarding import log, main

from kvindex import EngineList, v1


class ScheduleRouter:
    def __init__(self, index, args):
        self.index = index
        self.model = args.model
        self.addresses = args.engines
        self.engines = EngineList(args.engines)

    async def route(self, request):
        address, reservation = await self.choose(request)
        # An exception in this block reports that the engine has failed.
        with reservation:
            return await forward(request, address, reservation)

    async def choose(self, request):
        """Returns an engine's address, and the reservation that counts as its load."""
        reservation = await self.index.schedule(
            request.prompt or v1.Prompt(model=self.model),
            self.engines.without(*request.tried),
            unmatched="" if request.prompt else "tokenizer_failed",
            total_tokens=0 if request.prompt else request.tokens,
            conversation=request.session_id,
            streamed=bool(request.body.get("stream")),
            accepts_pulls=True,
        )
        if reservation:
            engine = reservation.engine
            address = engine.address or engine.worker_id
            log.info("%s should have %d tokens cached", address, engine.cached_tokens)
            return address, reservation

        # No node has answered. The request must be served all the same.
        untried = [name for name in self.addresses if name not in request.tried]
        address = random.choice(untried)
        return address, self.index.announce(self.model, address, request.tokens)


async def forward(request, address, reservation):
    """Forwards a request, and reports its progress."""
    events = count(1)

    def on_event(event):
        if "error" in event:
            reservation.fail()
        reservation.first_token()  # Only the first call counts.
        reservation.set_output_tokens(next(events))  # An event has about one token.

    dp_rank = reservation.engine.dp_rank if reservation else None
    pull = reservation.kv_transfer_params()
    response = await request.forward(address, dp_rank, pull, on_event)
    if response.status >= 400:
        reservation.cancel()  # The request is at fault, not the engine.
    else:
        output_tokens = request.usage.get("completion_tokens", 0)
        prompt_tokens = request.usage.get("prompt_tokens")
        reservation.end(request.cached_tokens, output_tokens, prompt_tokens)
    return response


if __name__ == "__main__":
    main(ScheduleRouter, "model")
