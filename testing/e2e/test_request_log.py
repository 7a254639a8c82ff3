"""`explain --prompts` and `hits` against a real vLLM, and the logs of real programs.

`explain --prompts` predicts the engine's reuse, and names a cause in each API. The guide's conversions work on the logs
of vLLM, SGLang, LiteLLM and nginx.
"""

import json
import os
import random

import pytest

from rig import KVINDEX, pages, processes, tools, web
from rig.engines import CHAT, MODEL, Sglang, Vllm
from rig.litellm import start_litellm
from rig.node import Node
from rig.processes import until

pytestmark = pytest.mark.needs(tools.VLLM, tools.MODEL_FILES)

WORDS = "red green blue north south river stone cloud table chair seven nine open close".split()
dice = random.Random(1)


def text(words):
    return " ".join(dice.choices(WORDS, k=words))


def message(role, content):
    return {"role": role, "content": content}


def start_engine():
    flags = "--max-model-len", 4096, "--enable-log-requests"
    return Vllm(*flags, env={"VLLM_REQUEST_BODY_LOG_LEVEL": "INFO"}).wait_until_ready()


@pytest.fixture(scope="module")
def engine(module_scope):
    return start_engine()


@pytest.fixture
def node(engine):
    node = Node(engine.address)
    until("the node follows the engine", node.workers)
    return node


def explain(node, log):
    lines = "\n".join(map(json.dumps, log))
    report = json.loads(
        node.command("explain", "--prompts", "-", "-o", "json", input=lines).stdout
    )
    assert report["skipped"]["lines"] == 0, report
    return report


def chats(has_timestamp):
    """Yields four turns for each of two users of four applications."""
    systems = [text(300) for _ in range(4)]
    histories = [[] for _ in range(8)]
    for number in range(32):
        system = systems[number % 4]
        if has_timestamp and number % 4 == 0:
            system = f"It is 09:{number:02}. {system}"
        history = histories[number % 8]
        history.append(message("user", text(60)))
        yield {
            "model": MODEL,
            "max_tokens": 1,
            "messages": [message("system", system), *history],
        }
        history.append(message("assistant", text(20)))


@pytest.mark.parametrize("has_timestamp", [False, True])
def test_the_prediction_equals_the_engines_reuse(engine, node, has_timestamp, record):
    log = list(chats(has_timestamp))
    report = explain(node, log)
    titles = [cause["title"] for cause in report["causes"]]
    assert titles == ["The system prompt changed"] * has_timestamp
    assert report["all_clear"] != has_timestamp

    cached = 0
    for request in log:
        prompt = node.call("/v1/tokenize", {"request": request})["prompt"]
        node.match(MODEL, prompt["token_ids"])
        usage = engine.call("/v1/chat/completions", request)["usage"]
        cached += (usage["prompt_tokens_details"] or {}).get("cached_tokens", 0)
    record(
        f"predicted {report['reusable_tokens']} of {report['tokens']}; reused {cached}"
    )
    assert abs(report["reusable_tokens"] - cached) <= 0.03 * report["tokens"]
    hits = " ".join(node.command("hits").stdout.split())
    assert ("explain --prompts" in hits) == has_timestamp, hits


@pytest.mark.parametrize(
    "field, others",
    [
        ("prompt", {}),
        ("system", {"messages": [message("user", "Hi")], "max_tokens": 1}),
        ("instructions", {"input": "Hi"}),
    ],
    ids=["completions", "messages", "responses"],
)
def test_the_field_is_named_in_each_api(node, field, others):
    rules = text(300)
    log = [
        {"model": MODEL, field: f"It is 09:0{minute}. {rules}", **others}
        for minute in range(4)
    ]
    assert [cause["field"] for cause in explain(node, log)["causes"]] == [field]


GUIDE = pages.section("docs/debug/cache-misses.md", "Rank the causes in a request log")


def agent_that_reorders_its_tools():
    def tool(name):
        schema = {"type": "object", "properties": {}}
        function = {"name": name, "description": text(60), "parameters": schema}
        return {"type": "function", "function": function}

    functions = [tool(name) for name in ("read", "write", "run")]
    history = [message("system", text(1200))]
    for turn in range(3):
        history = [*history, message("user", f'{text(60)} "é" {{}}')]
        order = functions[turn:] + functions[:turn]
        yield {"model": MODEL, "messages": history, "tools": order, "max_tokens": 1}
        history = [*history, message("assistant", text(20))]


def assert_the_tools_are_named(log):
    """Checks the report on a log, without a node. It may have other requests too."""
    done = processes.run(KVINDEX, "explain", "--prompts", log, "-o", "json")
    report = json.loads(done.stdout)
    causes = [(cause["title"], cause["requests"]) for cause in report["causes"]]
    assert ("The tools changed", 2) in causes and report["unit"] == "words", report
    assert report["skipped"]["lines"] == 0, report


def check_conversion(name, address, log):
    """Sends an agent's requests to a program, and converts its log with the guide's command."""
    for request in agent_that_reorders_its_tools():
        web.call(address, CHAT, request)
    (command,) = [it for it in pages.code_blocks(GUIDE, "sh") if f" {name}.log " in it]
    folder = processes.folder() / "converted"
    folder.mkdir()
    (folder / f"{name}.log").symlink_to(log)
    env = {"PATH": f"{tools.SHELL / 'bin'}:{os.environ['PATH']}"}

    def has_all_requests():
        processes.run("sh", "-c", command, env=env, cwd=folder, check=False)
        return (folder / "requests.jsonl").read_text().count('"tools"') >= 3

    until("the log has all requests", has_all_requests)
    assert_the_tools_are_named(folder / "requests.jsonl")


@pytest.mark.needs(tools.SHELL)
def test_the_log_of_vllm():
    # The shared engine also logs the calls that decode a report's quotes, which have no prompt.
    engine = start_engine()
    check_conversion("vllm", engine.address, engine.process.log)
    assert_the_tools_are_named(engine.process.log)


CALLS_OF_SDKS = {
    "openai": "client.chat.completions.create(messages=[{'role': 'system', 'content': system}, question], **options)",
    "anthropic": "client.messages.create(system=system, messages=[question], **options)",
}


@pytest.mark.parametrize("sdk", CALLS_OF_SDKS)
def test_the_recipe_for_an_sdk(engine, folder, sdk):
    recipes = pages.code_blocks(GUIDE, "python")
    (recipe,) = [it for it in recipes if f"import {sdk}" in it]
    application = f"""{recipe}
options = {{"model": {MODEL!r}, "max_tokens": 1}}
question = {{"role": "user", "content": "Why?\\n"}}
for minute in range(4):
    system = f"It is 09:0{{minute}}. " + {text(300)!r}
    {CALLS_OF_SDKS[sdk]}
"""
    env = {
        "OPENAI_BASE_URL": f"http://{engine.address}/v1",
        "ANTHROPIC_BASE_URL": f"http://{engine.address}",
        "OPENAI_API_KEY": "none",
        "ANTHROPIC_API_KEY": "none",
        "no_proxy": "*",
    }
    processes.run(tools.VLLM / "bin/python", "-c", application, env=env, cwd=folder)
    done = processes.run(KVINDEX, "explain", "--prompts", folder / "requests.jsonl")
    assert "1. The system prompt changed in 3 requests" in done.stdout


@pytest.mark.needs(tools.SGLANG, tools.SHELL)
def test_the_log_of_sglang():
    flags = "--log-requests --log-requests-level 3 --log-requests-format json"
    assert f"`{flags}`" in GUIDE
    sglang = Sglang(*flags.split()).wait_until_ready()
    check_conversion("sglang", sglang.address, sglang.process.log)


@pytest.mark.needs(tools.LITELLM, tools.SHELL)
def test_the_log_of_litellm(engine, folder):
    deployment = {
        "model": f"hosted_vllm/{MODEL}",
        "api_base": f"http://{engine.address}/v1",
    }
    config = {"model_list": [{"model_name": MODEL, "litellm_params": deployment}]}
    proxy = start_litellm(
        json.dumps(config), env={"LITELLM_PRINT_STANDARD_LOGGING_PAYLOAD": 1}
    )
    check_conversion("litellm", proxy.address, proxy.log)


@pytest.mark.needs(tools.NGINX, tools.SHELL)
def test_the_log_of_nginx(engine, folder):
    (settings,) = pages.code_blocks(GUIDE, "nginx")
    address = f"127.0.0.1:{next(processes.ports)}"
    kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
    temporary = " ".join(f"{kind}_temp_path {kind};" for kind in kinds)
    server = f"listen {address}; location / {{ proxy_pass http://{engine.address}; }}"
    (folder / "nginx.conf").write_text(
        "daemon off; master_process off; user root; pid nginx.pid; events {}"
        f"http {{ {settings} {temporary} server {{ {server} }} }}"
    )
    flags = "-p", folder, "-c", "nginx.conf", "-e", "stderr"
    nginx = processes.start("proxy", tools.NGINX / "bin/nginx", *flags)
    until("nginx is ready", lambda: web.send(address, "/health"), process=nginx)
    check_conversion("nginx", address, folder / "nginx.log")
