"""A production site: three nodes with disks, TLS and tokens, Prometheus, engines, and a router that follows matches."""

import collections
import contextlib
import http.client
import json
import random
import re
import ssl
import time

from rig import KVINDEX, processes, web
from rig.certificates import issue
from rig.endpoints import EchoEngine
from rig.node import Node
from rig.processes import ports, until
from rig.prometheus import ALERTS_FILE, Prometheus

MODEL = "simulated"
TURNS = 4
TOKENS_PER_TURN = 96


def shortened(rules):
    """Turns N minutes into 15 + N seconds. That keeps the order of all durations, and leaves time for a restart."""

    def shorten(found):
        minutes = int(found[2]) * {"m": 1, "h": 60}[found[3]]
        return f"{found[1]}{15 + minutes}s"

    return re.sub(r"(\[|for: )(\d+)([mh])", shorten, rules)


class Engine:
    """`kvindex demo engine`, behind an address with vLLM's token counters. These are the sums of its responses."""

    def __init__(self):
        self.front = EchoEngine()
        self.front.model_list = {"data": [{"id": MODEL}]}
        self.name = f"engine-{self.front.host}"
        self.address = f"127.0.0.1:{next(ports)}"
        self.sockets = {
            name: f"tcp://127.0.0.1:{next(ports)}"
            for name in ("endpoint", "replay_endpoint")
        }
        self._prompt_tokens = 0
        self._cached_tokens = 0
        self.start()

    def start(self, *, events=True):
        flags = ["--listen", self.address]
        if events:
            flags += ["--kv-events-config", json.dumps(self.sockets)]
        self.process = processes.start(self.name, KVINDEX, "demo", "engine", *flags)
        until("the engine runs", lambda: web.call(self.address, "/v1/models"))

    def restart(self, **options):
        processes.kill(self.process)
        self.start(**options)

    def serve(self, prompt):
        request = {"model": MODEL, "prompt": prompt, "max_tokens": 1}
        usage = json.loads(web.call(self.address, "/v1/completions", request))["usage"]
        self._prompt_tokens += usage["prompt_tokens"]
        self._cached_tokens += usage["prompt_tokens_details"]["cached_tokens"]
        self.front.other_metrics = (
            f"vllm:prompt_tokens_total {self._prompt_tokens}\n"
            f"vllm:prompt_tokens_cached_total {self._cached_tokens}\n"
        )


class Site:
    def __init__(self, engines=2):
        self.folder = processes.folder()
        self.secret = self.folder / "tls"
        issue(self.secret, "localhost")
        self._trust = ssl.create_default_context(cafile=self.secret / "ca.crt")
        self._trust.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self.access = self.folder / "access.toml"
        self._entries = {}
        self.grant("admin", "read,admin", "*")
        self.grant("prometheus", "metrics", "*")
        self.grant("router", "read", "default")

        peers = [f"127.0.0.1:{next(ports)}" for _ in range(3)]
        self.disks = [self.folder / f"disk-{number}" for number in range(3)]
        self.nodes = [
            self._node(peer, peers, disk)
            for peer, disk in zip(peers, self.disks, strict=True)
        ]
        self.wait_until_ready(*self.nodes)
        self.engines = [Engine() for _ in range(engines)]
        for engine in self.engines:
            self.register(engine)

        self.rules = self.folder / "alerts.yaml"
        self.rules.write_text(shortened(ALERTS_FILE.read_text()))
        self.prometheus = Prometheus(
            {"kvindex": [node.address for node in self.nodes]},
            self.rules,
            scheme="https",
            tls_config={
                "ca_file": str(self.secret / "ca.crt"),
                "server_name": "localhost",
            },
            authorization={"credentials_file": str(self.folder / "prometheus.token")},
        )
        # What the router asks. Tests change these.
        self.model = MODEL
        self.is_querying = True
        self.first_tokens = []
        self.consistency = "local"
        # The number of questions about one new document that are queried before any of them is served.
        self.parallel_questions = 0
        self.queue_seconds = 0
        self._queue = collections.deque()
        self._requests = 0
        self._prompt = []

    def _node(self, peer, peers, disk):
        config = f"""
            server.data_dir = "{disk}"
            access.file = "{self.access}"
            tls.cert = "{self.secret}/tls.crt"
            tls.key = "{self.secret}/tls.key"
            cluster.listen = "{peer}"
            cluster.peers = "{",".join(peers)}"
        """
        return Node(config=config, wait=False)

    def grant(self, name, rights, tenants):
        """Creates or replaces a token."""
        flags = ["--name", name, "--rights", rights, "--tenants", tenants, "-o", "json"]
        made = json.loads(processes.run(KVINDEX, "token", "new", *flags).stdout)
        self._entries[name] = made["entry"]
        self.access.write_text("\n".join(self._entries.values()))
        (self.folder / f"{name}.token").write_text(made["token"])

    def command(self, *words):
        """Runs a command against the first node."""
        flags = ["--server", f"https://localhost:{self.nodes[0].port}"]
        flags += ["--ca", self.secret / "ca.crt"]
        flags += ["--token-file", self.folder / "admin.token"]
        return processes.run(KVINDEX, *words, *flags, check=False)

    def register(self, engine, sockets=None):
        sockets = sockets or engine.sockets
        flags = ["--replace", "--model", MODEL, "--address", engine.front.address]
        flags += ["--endpoint", sockets["endpoint"]]
        flags += ["--replay-endpoint", sockets["replay_endpoint"]]
        until(
            "the engine is registered",
            lambda: self.command("register", engine.name, *flags).returncode == 0,
        )

    def wait_until_ready(self, *nodes):
        until(
            "the nodes are ready",
            lambda: all(self._call(node, "GET", "/readyz")[0] == 200 for node in nodes),
        )

    def _call(self, node, *request):
        """Returns the status and the body."""
        connection = http.client.HTTPSConnection(
            "localhost", node.port, timeout=10, context=self._trust
        )
        with contextlib.closing(connection):
            connection.request(*request)
            response = connection.getresponse()
            return response.status, response.read()

    def route(self):
        """Routes the next prompts, and lets the engines serve those that have waited long enough."""
        for prompt in self._next_prompts():
            due = time.monotonic() + self.queue_seconds
            self._queue.append((due, self._choose(prompt), prompt))
        while self._queue and self._queue[0][0] <= time.monotonic():
            _, engine, prompt = self._queue.popleft()
            with contextlib.suppress(OSError, http.client.HTTPException):
                engine.serve(prompt)

    def _next_prompts(self):
        def text(tokens):
            return random.choices(range(256), k=tokens)

        turn = self._requests % TURNS
        self._requests += 1
        if self.parallel_questions:
            document = text(TURNS * TOKENS_PER_TURN)
            count = 0 if turn else self.parallel_questions
            return [document + text(40) for _ in range(count)]
        self._prompt = (self._prompt if turn else []) + text(TOKENS_PER_TURN)
        return [self._prompt]

    def _choose(self, prompt):
        """Returns an engine with the longest match. Like real routers, it ignores a failure of the index."""
        if not self.is_querying:
            return random.choice(self.engines)
        asked = {"model": self.model, "token_ids": self.first_tokens + prompt}
        query = json.dumps({"prompt": asked, "consistency": self.consistency})
        headers = {
            "authorization": f"Bearer {(self.folder / 'router.token').read_text()}"
        }
        # The nodes get uneven shares of the queries.
        (node,) = random.choices(self.nodes, weights=[6, 3, 1])
        matches = collections.Counter()
        with contextlib.suppress(OSError, http.client.HTTPException, ValueError):
            _, body = self._call(node, "POST", "/v1/match", query, headers)
            for worker in json.loads(body).get("workers", []):
                matches[worker["worker_id"]] = worker["matched_tokens"]
        return max(
            self.engines, key=lambda engine: (matches[engine.name], random.random())
        )

    def alerts(self, expression='ALERTS{alertstate="firing"}'):
        """Returns the firing alerts as `Name` or `Name/cause`, without those about the test's machine."""
        labels = [row["metric"] for row in self.prometheus.query(expression)]
        names = {f"{one['alertname']}/{one.get('cause', '')}" for one in labels}
        names = {name.removeprefix("Kvindex").rstrip("/") for name in names}
        return names - {"MatchSlow", "DiskFills"}
