"""Runs the commands of the README and of the router's quickstart word for word, against two real vLLM servers.

The servers run without and with the engine flags. The tests also record and replay an engine, and restore a backup.
"""

import fcntl
import itertools
import json
import os
import re
import shlex
import signal
import socket
import struct
import sys
from pathlib import Path

import pytest

from rig import KVINDEX, pages, processes, tools, web
from rig.engines import CHAT, VLLM_ENV
from rig.processes import until
from rig.requests import message, text

README = Path(__file__).parents[2] / "README.md"
MODEL = "Qwen/Qwen3-8B"
HOSTS = "10.0.0.7", "10.0.0.8"
ENGINES = [f"{host}:8000" for host in HOSTS]
ROUTER = "127.0.0.1:8080"
FLAGS = "--kv-events-config", "--enable-scale-out", "--enable-prompt-tokens-details"
# The reader's engines have a machine each. Here they share one, so each gets its host and its own event ports.
VLLM_PROGRAM = """#!/bin/bash
set -- "${@/:5557/:5${MACHINE}57}"
set -- "${@/:6590/:6${MACHINE}90}"
exec "$VLLM_FOLDER/bin/python" "$VLLM_FOLDER/bin/vllm" "$@" --host "10.0.0.$MACHINE"
"""


def add_loopback_address(address):
    set_interface_address = 0x8916  # SIOCSIFADDR
    label = f"lo:{address}".encode()
    with socket.socket() as any_socket:
        request = struct.pack(
            "16sH2x4s16x", label, socket.AF_INET, socket.inet_aton(address)
        )
        fcntl.ioctl(any_socket, set_interface_address, request)


class Reader:
    """The reader's machine: the programs on the PATH, the engines' addresses, and a small model under the README's name."""

    def __init__(self, folder):
        self.folder = folder
        (folder / "kvindex").symlink_to(KVINDEX)
        (folder / "vllm").write_text(VLLM_PROGRAM)
        (folder / "vllm").chmod(0o755)
        (folder / MODEL).parent.mkdir()
        (folder / MODEL).symlink_to(tools.MODEL_FILES / "files")
        (folder / ".curlrc").write_text('noproxy = "*"\n')
        for host in HOSTS:
            add_loopback_address(host)
        self.env = VLLM_ENV | {
            "PATH": f"{folder}:{tools.SHELL / 'bin'}:{os.environ['PATH']}",
            "CURL_HOME": folder,
            "HF_HUB_OFFLINE": 1,
            "OMP_NUM_THREADS": 1,
            "HOME": tools.VLLM / "home",
            "VLLM_FOLDER": tools.VLLM.folder,
        }

    def start(self, name, command, **variables):
        return processes.start(name, "sh", "-c", command, env=self.env | variables)

    def run(self, command):
        return processes.run("sh", "-c", command, env=self.env, cwd=self.folder).stdout

    def start_engines(self, command):
        """Returns the processes of both engines, when they are ready."""
        engines = [
            self.start(f"vllm-{host}", command, MACHINE=host[-1]) for host in HOSTS
        ]
        for address, engine in zip(ENGINES, engines, strict=True):
            until(
                "vLLM is ready",
                lambda address=address: web.send(address, "/health").status == 200,
                seconds=900,
                process=engine,
            )
        return engines

    def workers(self):
        return json.loads(self.run("kvindex workers --output json"))["workers"]


def blocks(title, language):
    """Returns the code blocks between a heading of the README and the next one."""
    section = README.read_text().split(f"# {title}\n")[1].split("\n##")[0]
    return pages.code_blocks(section, language)


def counted(kind):
    """Returns each engine's own count of prompt tokens: `queries` for all, `hits` for the cached ones."""
    series = f"vllm:prefix_cache_{kind}_total"
    return [web.metric(engine, series) for engine in ENGINES]


def send_turn(chat):
    """Returns the engine that has served a chat, the tokens that it had cached, and the response's usage."""
    asked_before = counted("queries")
    cached_before = sum(counted("hits"))
    usage = json.loads(web.call(ROUTER, CHAT, chat))["usage"]
    until("an engine has counted it", lambda: counted("queries") != asked_before)
    counts = zip(ENGINES, asked_before, counted("queries"), strict=True)
    [engine] = [engine for engine, before, after in counts if after > before]
    return engine, sum(counted("hits")) - cached_before, usage


def first_turn(seed):
    messages = [message("user", text(seed, 600))]
    return {"model": MODEL, "messages": messages, "max_tokens": 1}


def converse(seed):
    """Asserts that later turns stay at their engine and hit. Returns the last chat, its engine and its usage."""
    # An odd number, so that taking turns between the engines would move every conversation.
    conversations = [
        [message("user", text((seed, number), 600))] for number in range(3)
    ]
    previous = {}
    for turn in range(3):
        for number, messages in enumerate(conversations):
            chat = {"model": MODEL, "messages": list(messages), "max_tokens": 1}
            engine, cached, usage = send_turn(chat)
            if turn:
                previous_engine, previous_tokens = previous[number]
                assert engine == previous_engine
                assert cached > 0.9 * previous_tokens
            previous[number] = engine, usage["prompt_tokens"]
            messages.append(message("assistant", text((number, turn), 20)))
            messages.append(message("user", text((turn, number), 40)))
    used = {engine for engine, _ in previous.values()}
    numbers = itertools.count(len(conversations))

    def uses_both_engines():
        used.add(send_turn(first_turn((seed, next(numbers))))[0])
        return used == set(ENGINES)

    until("new conversations have reached both engines", uses_both_engines, seconds=300)
    return chat, engine, usage


def wait_until_announced(router, ending):
    def is_announced():
        lines = re.findall(rf"^Ready: .*{ending}$", router.log.read_text(), re.M)
        return all(engine in "".join(lines) for engine in ENGINES)

    until("the router has announced both engines", is_announced, process=router)


def on_one_line(lines):
    """Returns the words of a text, because `doctor` indents its lines and breaks the long ones."""
    return " ".join(lines.split())


@pytest.mark.needs(tools.VLLM, tools.MODEL_FILES, tools.SHELL)
def test_the_router(own_network, folder):
    (serve,) = blocks("Use it", "sh")
    guide = pages.section("docs/router/quickstart.md", "Start the router")
    (route,) = pages.code_blocks(guide, "sh")
    (shown_start,) = pages.code_blocks(guide, "text")
    guide = pages.section("docs/router/quickstart.md", "Send a request")
    (request,) = pages.code_blocks(guide, "sh")
    (shown_response,) = pages.code_blocks(guide, "text")
    advised_command = on_one_line(serve.replace(MODEL, "MODEL"))
    reader = Reader(folder)

    # The router starts before its engines.
    router = reader.start("router", route)
    until("it waits", lambda: "Waiting for" in router.log.read_text(), process=router)
    assert web.send(ROUTER, "/readyz").status == 503
    assert web.send(ROUTER, CHAT, {"model": MODEL, "messages": []}).status == 503

    # Engines without any flag.
    engines = reader.start_engines(f"vllm serve {MODEL}")
    wait_until_announced(router, r"without KV events\)")
    assert web.send(ROUTER, "/readyz").status == 200
    printed = router.log.read_text()
    for line in shown_start.splitlines():
        # The engines may have become ready one after the other.
        assert line in printed or line.startswith(("Ready: ", "Waiting for ")), line
    assert all(f"\n  {flag}" in printed for flag in FLAGS)
    assert advised_command in on_one_line(printed)
    # The counts depend on the model.
    response = json.loads(reader.run(request))
    shown = json.loads(shown_response)
    assert (
        response["model"] == shown["model"]
        and response["usage"].keys() == shown["usage"].keys()
    )
    assert response["usage"]["completion_tokens"] == shown["usage"]["completion_tokens"]
    converse("plain")
    advice = reader.run("kvindex doctor")
    assert "publishes no KV events" in on_one_line(advice)
    assert advised_command in on_one_line(advice)

    # The same router, after the engines have restarted with the README's command.
    for engine in engines:
        processes.kill(engine)
    reader.start_engines(serve)
    wait_until_announced(router, r"on vllm [\d.]+\)")
    assert json.loads(reader.run(request))["model"] == MODEL
    chat, engine, usage = converse("with flags")
    assert usage["prompt_tokens_details"]["cached_tokens"] > 0
    until("both are live", lambda: reader.run("kvindex workers").count(" live") == 2)
    assert not any(worker["problems"] for worker in reader.workers())
    findings = json.loads(reader.run("kvindex doctor --output json"))
    assert not [finding for finding in findings if finding["check"] == "engine flags"]

    # On a busy machine, the router's default timeouts let it choose without its node, but not every time.
    def is_matched():
        web.call(ROUTER, CHAT, first_turn(next(seeds)))
        return 'outcome="matched"' in router.log.read_text()

    seeds = itertools.count()
    until("the node has matched a request", is_matched, seconds=300)

    # A separate node learns the same from the engines' replays.
    other = "--server 127.0.0.1:9690"
    node = reader.start("node", "kvindex serve --listen 127.0.0.1:9690")
    until("it is ready", lambda: web.call("127.0.0.1:9690", "/readyz"), process=node)
    registered = reader.run(f"kvindex register {' '.join(ENGINES)} {other}")
    assert registered == "".join(f"{engine}: created\n" for engine in ENGINES)
    (folder / "chat.json").write_text(json.dumps(chat))
    block_size = reader.workers()[0]["served"]["block_size"]
    cached = usage["prompt_tokens"] // block_size * block_size
    until(
        "the node has replayed the events",
        lambda: reader.run(f"kvindex workers {other}").count(" live") == 2,
    )
    for server in "", other:
        matches = reader.run(f"kvindex match --request chat.json {server}")
        assert cached and re.search(rf"{engine} +0 +{engine} +{cached} ", matches)


def chat_at(time, *turns):
    """Returns a request of a client that puts the time into its system prompt."""
    rules = " ".join(f"Rule {number}: be brief." for number in range(1, 101))
    system = message("system", f"You are a support agent. The time is {time}. {rules}")
    others = map(message, itertools.cycle(["user", "assistant"]), turns)
    return {"model": MODEL, "messages": [system, *others], "max_tokens": 1}


def start_nodes(reader, count=1):
    """Starts a new node at the default address, or a new cluster of which that is the first node."""
    peers = ",".join(f"127.0.0.1:969{number}" for number in range(count))
    nodes = []
    for number in range(count):
        flags = f" --listen 127.0.0.1:959{number} --cluster-listen 127.0.0.1:969{number} --cluster-peers {peers}"
        nodes.append(
            reader.start("node", "exec kvindex serve" + (flags if count > 1 else ""))
        )
    until("it is ready", lambda: web.call("127.0.0.1:9590", "/readyz"))
    return nodes


def matches(reader, lengths, worker=ENGINES[0]):
    """Returns the tokens that the first engine has of some prompts."""
    answers = (
        reader.run(
            f'kvindex match --worker {worker} --tokens "$(seq {first} {last})" --output json'
        )
        for first, last in lengths
    )
    return [json.loads(answer)["workers"][0]["matched_tokens"] for answer in answers]


def definitions(reader):
    state = "streams", "served", "problems", "described", "transfer"
    return [
        {field: value for field, value in worker.items() if field not in state}
        | {"endpoints": [stream["endpoint"] for stream in worker["streams"]]}
        for worker in reader.workers()
    ]


def test_a_request_log_needs_nothing_else(own_network, folder):
    (command,) = blocks("From the command line", "sh")
    (shown,) = blocks("From the command line", "text")
    turns = chat_at("09:14:07", "Hi"), chat_at("09:15:32", "Hi", "Hello", "Help me")
    (folder / "requests.jsonl").write_text("\n".join(map(json.dumps, turns)))
    words = [KVINDEX, *command.split()[1:]]
    report = processes.run(*words, cwd=folder).stdout
    assert all(part in report for part in shown.split("\n…\n")), report

    named = {"KVINDEX_SERVER": "127.0.0.1:9590"}
    assert processes.run(*words, cwd=folder, env=named, check=False).returncode == 3


@pytest.mark.needs(tools.VLLM, tools.MODEL_FILES, tools.SHELL, tools.NEWEST_GRPC)
def test_the_service_and_the_command_line(own_network, folder):
    (serve,) = blocks("Use it", "sh")
    (start,) = blocks("As a service", "sh")
    (program,) = blocks("As a service", "python")
    (shown_answer,) = blocks("As a service", "text")
    explain = "kvindex explain --request turn-2.json --previous turn-1.json"
    reader = Reader(folder)
    reader.start_engines(serve)
    start_node, cache_prompt = start.split(" &\n")
    node = reader.start("node", f"exec {start_node}")
    reader.run(cache_prompt)
    until("it is ready", lambda: web.call("127.0.0.1:9590", "/readyz"), process=node)
    until("the engine is live", lambda: " live" in reader.run("kvindex workers"))
    libraries = f"{README.parent}/python/src:{tools.NEWEST_GRPC.folder}"
    client = f"PYTHONPATH={libraries} {sys.executable} -B -c {shlex.quote(program)}"
    until("the client has the answer", lambda: reader.run(client) == shown_answer)
    assert re.search(rf" 1024 .* {ENGINES[0]}", reader.run("kvindex prefixes"))

    turns = chat_at("09:14:07", "Hi"), chat_at("09:15:32", "Hi", "Hello", "Help me")
    for number, turn in enumerate(turns, 1):
        web.call(ENGINES[0], CHAT, turn)
        (folder / f"turn-{number}.json").write_text(json.dumps(turn))
    without_previous = explain.split(" --previous")[0]
    until(
        "the served request is cached, and the next command is named",
        lambda: f"{without_previous} --previous" in reader.run(without_previous),
    )
    cause = reader.run(explain)
    assert "`messages[0].content` was changed:" in cause
    assert '- previous "4:07. Rule 1' in cause and '+ now      "5:32. Rule 1' in cause

    # A recording has the prompt from the replay buffer, and a later one live.
    recorder = reader.start("record", f"exec kvindex record {ENGINES[0]}")
    until("it records", lambda: "warning" in recorder.log.read_text(), process=recorder)
    later = {"model": MODEL, "prompt": list(range(2000, 2512)), "max_tokens": 1}
    web.call(ENGINES[0], "/v1/completions", later)
    prompts = [(0, 1099), (0, 520), (2000, 2599), (3000, 3599)]
    expected = [1024, 512, 512, 0]
    until("the node has the later prompt", lambda: matches(reader, prompts) == expected)
    recorder.send_signal(signal.SIGINT)
    assert recorder.wait(timeout=60) == 0
    processes.kill(node)
    (node,) = start_nodes(reader)
    flags = "--register http://127.0.0.1:9590 --linger 10m"
    recording = recorder.log.read_text().split("wrote ")[1].split(":")[0]
    replay = reader.start("replay", f"exec kvindex replay {recording} {flags}")
    until("it has played", lambda: "played" in replay.log.read_text(), process=replay)
    until(
        "the matches are the same",
        lambda: matches(reader, prompts, f"recorded-{ENGINES[0]}") == expected,
    )
    processes.kill(node)

    # A backup survives the loss of a whole cluster.
    nodes = start_nodes(reader, 3)
    reader.run(f"kvindex register {' '.join(ENGINES)} && kvindex drain {ENGINES[1]}")
    until("it is drained", lambda: reader.workers()[-1]["drained"])
    saved = definitions(reader)
    reader.run("kvindex workers --output json > workers.json")
    for node in nodes:
        processes.kill(node)
    start_nodes(reader, 3)
    assert reader.workers() == []
    reader.run("kvindex register --file workers.json")
    until("the workers are the same", lambda: definitions(reader) == saved)
    until("their blocks have returned", lambda: matches(reader, prompts) == expected)


def test_the_demo_stays_at_the_default_port_without_findings(own_network, folder):
    demos = []
    for name in "first", "second":
        demos.append(processes.start(name, KVINDEX, "demo", "--stay"))
        processes.wait_for_log(demos[-1], "Status page")
    assert "127.0.0.1:9590" not in demos[1].log.read_text()
    assert "demo-model" in processes.run(KVINDEX, "workers").stdout
    # No request follows the queries of the demo's check, so the self-check must not sample them.
    traffic = json.loads(web.call("127.0.0.1:9590", "/v1/traffic"))
    assert traffic["total"]["summary"]["queries"] == 0
