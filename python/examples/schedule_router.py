"""A small router for chats and completions, in which kvindex chooses the engine.

Usage: python schedule_router.py MODEL HOST:PORT [HOST:PORT...]

If the node has an access file, the client's token needs the rights `read` and `schedule`. The
router has its own list of engines, so that it can work while kvindex is down.

forwarding.py tokenizes a request and calls `route`. If the engine fails before the client has
received anything, it calls `route` once more. It tries no third engine, because a request that
crashes engines would otherwise take down all of them.

`route` ends the reservation in a `with` block, whatever happens in it. This matters most for
failures: an engine that refuses every request at once looks idle, and would attract more and more
requests. Only the first ending counts, so the block may call `end`, `cancel` or `fail` itself.

`choose` calls `schedule`, which returns when the request has an engine. If no node answers, the
reservation has no engine. The router then chooses one and calls `announce`, so that a node that
was only slow, or that comes back, still counts the request as load. A request without token ids is
scheduled with `unmatched` and a guess of its length. The scheduler takes the router's word that the
candidates are up, so a router that checks their health must leave out the unhealthy ones.

`forward` reports the progress. The first token shows that the engine has computed the prompt, and
can take the next one. The number of generated tokens shows how long answers are. Status 500 and
above is the engine's failure. Another error is the request's own fault, and must not count against
the engine.

The example leaves out what a production router needs besides: it checks no credentials and no
health, passes on all other fields of a body, and does not call prefill and decode engines in pairs.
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
