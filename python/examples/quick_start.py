"""The example in the README: python quick_start.py 127.0.0.1:9590"""

import sys

from kvindex import Client, word

address = sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1"
token_ids = list(range(1, 11))

client = Client(address)  # create one and share it
answer = client.match_tokens("llama", token_ids)  # at most 20 ms, never raises
# The best 16, best first; empty if the index does not answer.
for worker in answer.workers:
    trust = word(worker.trust, "state")
    print(f"{worker.worker_id}: {worker.matched_tokens} tokens cached, {trust}")
