"""The example of kvindex-ingest: a program that embeds the index, and follows an engine without a node."""

import subprocess

from rig import FOLLOW_EXAMPLE, processes


class Embedder:
    """Starts the example for rank 0 of an engine. `event_port` is that of a relay."""

    def __init__(self, engine, event_port=None, snapshot_port=None):
        ports = [event_port or engine.event_port, engine.replay_port]
        ports += [snapshot_port] if snapshot_port else []
        sockets = ",".join(f"tcp://{engine.host}:{port}" for port in ports)
        self.process = processes.start(
            "follow",
            FOLLOW_EXAMPLE,
            sockets,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def match(self, tokens):
        """Returns what the example prints for a prompt, such as `engine-0/dp0: 16 tokens, live, exact`."""
        print(*tokens, file=self.process.stdin, flush=True)
        lines = iter(lambda: self.process.stdout.readline().strip(), "")
        return "\n".join(lines)
