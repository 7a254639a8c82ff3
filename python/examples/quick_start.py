"""Schedules a request, and lists its matches: python quick_start.py 127.0.0.1:9590"""

import sys

from kvindex import Client, word

address = sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1"
# A prompt of token ids needs no engine. A chat works in the same way.
request = {"model": "llama", "prompt": list(range(1, 11))}

client = Client(address)  # create one and share it
prompt = client.tokenize(request).prompt  # the token ids of a request's body

# Let kvindex choose. The request counts as load until the block ends.
with client.schedule(prompt) as reservation:
    # The address is empty if no node has answered in time.
    print("send it to", reservation.engine.address or "any engine")

# Or choose yourself, from the best 16 matches.
for worker in client.match_tokens(prompt.model, prompt.token_ids).workers:
    trust = word(worker.trust, "state")
    print(f"{worker.worker_id}: {worker.matched_tokens} tokens cached, {trust}")
