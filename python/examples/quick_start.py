"""Prints the matches of a request: python quick_start.py [NODE [REQUEST_BODY]]"""

import sys

from kvindex import Client, enum_name

# A prompt of token ids needs no engine. A chat works in the same way.
EXAMPLE_BODY = '{"model": "llama", "prompt": [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]}'

node = sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1"
body = sys.argv[2] if len(sys.argv) > 2 else EXAMPLE_BODY

client = Client(node)  # create one and share it
answer = client.match(client.tokenize(body))
# The best 16 workers; none if no node has answered.
for worker in answer.workers:
    trust = enum_name(worker.trust, "state")
    print(f"{worker.worker_id}: {worker.matched_tokens} tokens cached, {trust}")
