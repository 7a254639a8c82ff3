"""The status page in Chromium. With --write, the screenshots replace those in docs/images.

Checks content, escaping, layouts, tokens and cost.
"""

import gzip
import hashlib
import json
import re
import signal
import time
from itertools import count, pairwise

import pytest

from rig import KVINDEX, ROOT, processes, tools, web
from rig.background import repeating
from rig.endpoints import EchoEngine, SimulatedEngine
from rig.gateway import BYTE_TOKENS, PATIENT, Router
from rig.node import Node, start_cluster
from rig.processes import until
from rig.publisher import BLOCK_SIZE, Publisher

pytestmark = pytest.mark.needs(tools.CHROMIUM)

MARKUP_ID = "<img src=x onerror=\"document.title='pwned'\">"
MARKUP_MODEL = "</td><script>document.title='pwned'</script>"
STORY = "Once upon a time there was a cache that knew where it was."
RECORDINGS = {
    "chat": ROOT / "crates/emulator/cases/hot-a",
    "offload": ROOT / "crates/emulator/cases/offload-cpu",
}
BACKGROUND = "return getComputedStyle(document.body).backgroundColor"
CHAT = "/v1/chat/completions"
FIGURES = ["Hit rate", "Time to first token", "Errors", "Waiting requests"]


def splitmix64(x):
    mask = (1 << 64) - 1
    z = (x + 0x9E3779B97F4A7C15) & mask
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & mask
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & mask
    return z ^ (z >> 31)


def recorded_prompts(model):
    """Yields token ids. Large recordings store ids of chunks instead; see crates/emulator/src/recording/tokens.rs."""
    # The recording starts with a JSON header, followed by binary data.
    head = gzip.open(f"{RECORDINGS[model]}.kvrec.gz").read(1 << 16).decode("latin-1")
    seed = json.JSONDecoder().raw_decode(head, head.index("{"))[0].get("seed", 0)
    for request in map(json.loads, gzip.open(f"{RECORDINGS[model]}.requests.jsonl.gz")):
        if "salt" in request:
            continue
        if "tokens" in request:
            yield request["tokens"]
        elif prompt := request.get("prompt"):
            numbers = [
                (splitmix64((seed << 40) + chunk * 64 + i), i)
                for chunk in prompt["h"]
                for i in range(16)
            ]
            yield [number % (128 if i else 128_256) for number, i in numbers][
                : prompt["n"]
            ]


def explanation(node, model, tokens):
    return node.call("/v1/explain", {"prompt": {"model": model, "token_ids": tokens}})[
        "workers"
    ]


def tiers(worker):
    """Returns the tiers that lengthen a worker's match."""
    reached = 0
    found = set()
    for tier in worker["matched"]["tiers"]:
        if tier["prefix_blocks"] > reached:
            reached = tier["prefix_blocks"]
            found.add(tier["tier"])
    return found


def most_varied_prompt(node, model):
    """Returns the prompt whose explanation covers the most tiers, reasons and depths."""

    def variety(tokens):
        workers = explanation(node, model, tokens)
        reasons = {worker["reason"] for worker in workers}
        depths = {worker["matched"]["matched_blocks"] for worker in workers}
        return (
            max(map(len, map(tiers, workers))),
            len(reasons),
            min(len(tokens), 800),
            len(depths),
        )

    return max(list(recorded_prompts(model))[:300], key=variety)


def report_served(node, worker_id, **request):
    request["plan"] = [{"kind": "serve", "worker_id": worker_id}]
    node.call("/v1/report", {"reports": [{"request": request, "state": "ended"}]})


def replay(model, *flags):
    command = KVINDEX, "replay", RECORDINGS[model], "--linger", "3600s", *flags
    processes.start(f"replay-{model}", *command)


@pytest.fixture(scope="module")
def fleet():
    """Three nodes with recorded engines, a simulated one and one that is unreachable, and with hot prefixes."""
    nodes = node, *_ = start_cluster()
    replay(
        "chat", "--register", f"http://{node.address}", "--model", "chat", "--rate", 5
    )
    port = next(processes.ports)
    replay_port = next(processes.ports)
    replay("offload", "--port", port, "--replay-port", replay_port)
    offloading_worker = {
        "worker_id": "off",
        "model": "offload",
        "endpoint": f"tcp://127.0.0.1:{port}",
        "replay_endpoint": f"tcp://127.0.0.1:{replay_port}",
        # The recording has a reset that leaves the host tier.
        "cleared": "device",
    }
    node.call("/v1/workers", offloading_worker)
    node.call(
        "/v1/workers",
        {"worker_id": "not-there", "model": "chat", "endpoint": "tcp://127.0.0.1:9"},
    )
    until(
        "events arrive",
        lambda: (
            sum(stream["blocks"] for it in node.workers() for stream in it["streams"])
            > 600
        ),
    )
    web.call(
        SimulatedEngine(node).address,
        "/v1/completions",
        {"model": "simulated", "prompt": STORY},
    )
    until(
        "the story is cached",
        lambda: node.call("/v1/workers?model=simulated")["workers"][0]["streams"][0][
            "blocks"
        ],
    )
    # Fleets query a few prompts often and many rarely.
    prompts = list(recorded_prompts("chat"))[:120]
    cached = until(
        "prompts are cached",
        lambda: [
            it for it in prompts if node.match("chat", it)[0]["matched_blocks"] > 3
        ],
    )
    for place, tokens in enumerate(cached[:30], 1):
        for _ in range(60 // place):
            node.match("chat", tokens)
    return nodes


def unfold(browser):
    browser.run(
        "document.querySelectorAll('main > details').forEach(section => section.open = true)"
    )


@pytest.fixture
def page(browser, fleet):
    """The unfolded page of the fleet's first node. Its console must have no errors after the test."""
    browser.set_size(1200, 900)
    browser.set_color_scheme("light")
    browser.open(fleet[0])
    unfold(browser)
    browser.wait_for("#worker-rows", "vllm-7")
    yield browser
    # A busy node may reject a call.
    assert browser.console_errors("status of 429", "status of 503") == []


@pytest.fixture
def screenshot(browser, folder, write):
    def take(name, selector, max_height):
        picture = browser.screenshot(selector, max_height)
        assert len(picture) > 10_000
        ((ROOT / "docs/images" if write else folder) / f"{name}.png").write_bytes(
            picture
        )

    return take


def explain(page, model, prompt, form="token_ids", block_size=""):
    """Submits the form, and returns the text of its result or of its error."""
    prompt = prompt if isinstance(prompt, str) else ", ".join(map(str, prompt))
    page.run("document.getElementById('explain-result').replaceChildren()")
    fields = {
        "model": model,
        "prompt": prompt,
        "format": form,
        "block-size": block_size,
    }
    page.submit(
        "explain-form", {f"explain-{name}": value for name, value in fields.items()}
    )
    return until(
        "the form has a result",
        lambda: page.text("#explain-result") or page.text("#explain-status.bad"),
    )


def select_model(page, model):
    page.run(
        "const choice = document.getElementById('model');"
        "choice.value = JSON.stringify(['default', arguments[0]]);"
        "choice.dispatchEvent(new Event('change'))",
        model,
    )


def figure(page, name):
    """Returns the value of one of the four figures."""
    return page.text(f"#figures [data-key='{name}'] .value")


def box(page, selector):
    return page.run(
        "return document.querySelector(arguments[0]).getBoundingClientRect().toJSON()",
        selector,
    )


def test_workers_prefixes_shards_and_rates_are_shown(page):
    page.wait_for("#hot-rows", "chat")
    page.wait_for("#shards", "shard 2")
    page.wait_for("#node-rows", "this node")
    page.wait_for("#notices", "pending")
    until("rates are shown", lambda: "–" not in page.text("#tiles"))
    assert "QUERIES/S" in page.text("#tiles").upper()


def test_markup_in_names_is_shown_as_text(page, fleet):
    fleet[0].add_worker(
        MARKUP_ID, MARKUP_MODEL, [1, 2, 3, 4], block_size=4, role="<b>decode</b>"
    )
    page.wait_for("#worker-rows", MARKUP_ID)
    assert MARKUP_MODEL in page.text("#worker-rows")
    assert MARKUP_ID in explain(page, MARKUP_MODEL, "1 2 3 4 5 6 7 8")
    page.wait_for("#model", MARKUP_MODEL)
    select_model(page, MARKUP_MODEL)
    assert MARKUP_ID in page.text("#engine-rows")
    assert page.count("body img, body script, #worker-rows b, #engine-rows .sub b") == 0
    assert page.driver.title == "kvindex"
    fleet[0].command("unregister", MARKUP_ID)
    until("the worker disappears", lambda: MARKUP_ID not in page.text("#worker-rows"))


def test_the_engines_can_be_narrowed_to_a_model_or_by_a_filter(page):
    assert page.count("#engine-rows tr") == 8
    page.click("#all-engines")
    assert page.count("#engine-rows tr") > 8
    page.run(
        "const filter = document.getElementById('engine-filter');"
        "filter.value = 'not-th';"
        "filter.dispatchEvent(new Event('input'))"
    )
    assert page.count("#engine-rows tr") == 1
    assert "events pending" in page.text("#engine-rows")
    select_model(page, "simulated")
    assert page.count("#engine-rows tr") == 1
    assert "events live" in page.text("#engine-rows")


def test_explain_takes_token_ids_text_and_hashes(page):
    assert "whole blocks of 16" in explain(page, "chat", "1 2 3")
    assert f"48 of {len(STORY)} tokens" in explain(page, "simulated", STORY, "text")
    assert "three" in explain(page, "chat", "1, 2, three")
    result = explain(
        page,
        "chat",
        f"[{0xFEDCBA9876543211}] 0xfedcba9876543211",
        "sequence_hashes",
        "16",
    )
    assert "never stored" in result
    assert ", vllm-" in result, "equal workers are grouped"


def test_explain_takes_a_request_and_marks_an_estimate(page):
    request = {"model": "simulated", "prompt": [STORY]}
    result = explain(page, "", json.dumps(request), "request")
    assert f"48 of {len(STORY)} tokens" in result and "estimate" not in result
    assert "This is an estimate" in explain(
        page, "", json.dumps(request | {"prompt": [STORY, "b"]}), "request"
    )
    assert f"0 of {len(STORY)} tokens" in explain(
        page, "", json.dumps(request | {"cache_salt": "s"}), "request"
    )


def test_a_hot_prefix_can_be_explained(page):
    page.wait_for("#hot-rows", "chat")
    page.click("#hot-rows button")
    page.wait_for("#explain-result", "(100 %)")
    pasted = page.text("#hot-rows .mono")
    assert "(100 %)" in explain(page, "chat", pasted, "sequence_hashes")
    unknown = explain(page, "chat", "2d7d9303707b5a37", "sequence_hashes", "16")
    assert "cannot resolve" in unknown


def test_tiers_have_their_colors(page, fleet, screenshot):
    tokens = most_varied_prompt(fleet[0], "offload")
    explain(page, "offload", tokens)
    drawn = page.run(
        "return [...document.querySelectorAll('.match rect')].map(rect => rect.getAttribute('class'))"
    )
    expected = {
        f"t-{tier}"
        for worker in explanation(fleet[0], "offload", tokens)
        for tier in tiers(worker)
    }
    assert "t-host" in expected and expected <= set(drawn)
    screenshot("ui-tiers", "#explain-result", 600)


def test_explanations_have_reasons_without_raw_times(page, fleet, screenshot):
    tokens = most_varied_prompt(fleet[0], "chat")
    # Whether blocks have been removed yet depends on the machine's speed.
    has_removals = any(
        worker["reason"] == "removed"
        for worker in explanation(fleet[0], "chat", tokens)
    )
    result = explain(page, "chat", tokens)
    assert "never stored" in result
    assert "by the engine at" in result or not has_removals
    # A removal within the last second is shown in milliseconds.
    assert not re.search(r"[\d,]{4} ms", result)
    screenshot("ui-explain", "#explain", 900)


def test_a_scheduled_request_is_shown_with_its_reason(page, fleet, screenshot):
    fleet[0].call(
        "/v1/schedule",
        {"prompt": {"model": "simulated", "token_ids": [7] * 500}},
    )
    panel = "return document.getElementById('schedule').innerText"
    until("the page shows the decision", lambda: "least loaded" in page.run(panel))
    screenshot("ui-schedule", "#schedule", 600)
    # No engine of this fleet has a peer tier.
    assert "pull" not in page.text("body").lower()


def test_a_narrow_screen_needs_no_horizontal_scrolling_with_all_unfolded(
    page, fleet, screenshot
):
    explain(page, "offload", most_varied_prompt(fleet[0], "offload"))
    page.set_size(390, 844)
    until(
        "the page fits",
        lambda: page.run("return document.documentElement.scrollWidth") <= 390,
    )
    screenshot("ui-narrow-explain", "#explain", 1100)


def test_a_prompt_that_the_engine_renders_differently_causes_a_notice(page, fleet):
    node = fleet[0]
    node.call("/v1/workers", {"worker_id": "support-0", "model": "support"})
    # The verdict needs 30 samples. Queries before the engine's first event are not checked.
    for number in range(60):
        tokens = list(range(320)) + [1000 + number] * 40
        found = node.call(
            "/v1/match",
            {"prompt": {"model": "support", "token_ids": tokens}, "will_report": True},
        )
        tokens[50] += 1
        hashes = [*range(1, 21), 100 + 2 * number, 101 + 2 * number]
        event = {
            "type": "stored",
            "block_hashes": hashes,
            "token_ids": tokens[:352],
            "block_size": 16,
        }
        node.call(
            "/v1/publish",
            {
                "worker_id": "support-0",
                "generation": 1,
                "seq": number,
                "events": [event],
            },
        )
        for worker in found["workers"]:
            report_served(node, "support-0", sample_id=worker["sample_id"])
    for _ in range(2):
        report_served(node, "support-0", unmatched="multimodal", prompt_tokens=400)
    page.wait_for("#notices", "from token 48 on")
    page.wait_for("#hit-models", "unmatched (multimodal): 3")
    page.wait_for("#hit-models", "cached at the chosen engine")
    assert page.count("#hit-models figure rect.bin-never_seen") > 0


def test_a_node_that_is_down_causes_a_notice(page, fleet, screenshot, module_scope):
    processes.kill(fleet[2].process)
    page.wait_for("#notices", "if one more voter fails")
    assert page.text("#node-rows").count("down") == 1
    screenshot("ui-cluster", "#cluster", 600)
    with processes.within(module_scope):
        fleet[2].start()


def test_the_page_asks_for_a_token_and_keeps_it_only_for_the_tab(browser, folder):
    token = "kvx_status-page"
    digest = hashlib.sha256(token.encode()).hexdigest()
    access = folder / "access.toml"
    access.write_text(
        f'[[tokens]]\nname = "page"\nsha256 = "{digest}"\nrights = ["read"]\ntenants = ["*"]\n'
    )
    browser.open(Node("--access-file", access))
    until("the page asks for a token", lambda: browser.count("#sign-in[open]"))
    browser.submit("sign-in-form", {"sign-in-token": "wrong"})
    browser.wait_for("#sign-in-error", "rejected")
    browser.submit("sign-in-form", {"sign-in-token": token})
    browser.wait_for("#engine-note", "No engine is registered")
    browser.wait_for("#cluster-note", "right")
    assert token in browser.run("return Object.values(sessionStorage)")
    assert browser.run("return [localStorage.length, document.cookie]") == [0, ""]
    assert token not in browser.driver.current_url
    browser.click("#sign-out")
    until("the page asks again", lambda: browser.count("#sign-in[open]"))
    assert token not in browser.run("return Object.values(sessionStorage)")
    assert (
        browser.console_errors(
            *(f"status of {status}" for status in (401, 403, 429, 503))
        )
        == []
    )


def test_a_paused_node_causes_a_notice_until_it_continues(browser, node):
    browser.open(node)
    browser.wait_for("#age", "up to date")
    node.process.send_signal(signal.SIGSTOP)
    browser.wait_for("#notices", "no response within")
    node.process.send_signal(signal.SIGCONT)
    until(
        "the notice disappears",
        lambda: "no response within" not in browser.text("#notices"),
    )


def test_an_open_page_polls_rarely_and_a_hidden_one_never(browser, node):
    for number in range(1000):
        node.add_worker(f"worker-{number}", "m", list(range(32)))

    def calls(path=""):
        entries = browser.run(
            "return performance.getEntriesByType('resource').map(entry => entry.toJSON())"
        )
        return [
            entry
            for entry in entries
            if entry["initiatorType"] == "fetch" and entry["name"].endswith(path)
        ]

    def listings():
        return node.metric('api_calls_total{method="list_workers",transport="http"}')

    browser.open(node)
    unfold(browser)
    browser.wait_for("#worker-note", "more streams")
    until("the page has polled three times", lambda: len(calls("/v1/workers")) >= 3)
    starts = [call["startTime"] for call in calls("/v1/workers")]
    # A slow machine can only lengthen the pauses.
    assert all(later - earlier >= 5000 for earlier, later in pairwise(starts)), starts
    one_poll = [call for call in calls() if starts[0] <= call["startTime"] < starts[1]]
    assert len(one_poll) < 10, "no call is made for each worker"
    assert sum(call["decodedBodySize"] for call in one_poll) < 1200 * 1000
    assert listings() >= 3
    page = browser.driver.current_window_handle
    browser.driver.switch_to.new_window("tab")
    before = listings()
    time.sleep(12)
    assert listings() - before <= 1, "only a request that was under way"
    browser.driver.close()
    browser.driver.switch_to.window(page)


def test_empty_figures_say_what_to_do_next(browser, node):
    browser.open(node)
    browser.wait_for("#next-step", "kvindex register HOST:PORT")
    assert [figure(browser, name) for name in FIGURES[:3]] == ["–"] * 3
    assert box(browser, "#cluster")["height"] == 0

    # This engine has no events, no counters, and no `usage` in its responses.
    plain = {"worker_id": "plain", "model": "plain", "address": EchoEngine().address}
    node.change("/v1/workers", plain)
    browser.wait_for("#next-step", "Send requests to")

    router = Router(node, *PATIENT)
    router.wait("endpoints", 1)
    web.call(router.address, CHAT, {"model": "plain", "messages": [user("Hello")]})
    browser.wait_for("#next-step", "the hit rate is not measured")
    assert [figure(browser, name) for name in FIGURES[:3]] == ["–", "–", "0 %"]

    SimulatedEngine(node)
    router.wait("endpoints", 2)
    chat = {"model": "simulated", "max_tokens": 1, "messages": [user(STORY)]}
    web.call(router.address, CHAT, chat)
    browser.wait_for("#next-step", "No response was streamed")

    web.call(router.address, CHAT, chat | {"stream": True})
    until("no figure is empty", lambda: browser.text("#next-step") == "")
    assert "–" not in [figure(browser, name) for name in FIGURES]
    assert browser.console_errors("status of 429", "status of 503") == []


def test_pulls_are_shown_with_their_plans_and_a_source_in_cooldown(browser, node):
    prompt = list(range(4096))
    request = {
        "prompt": {"model": "llama", "token_ids": prompt},
        "candidates": [{"names": ["engine-1"]}],
        "accepts_pulls": True,
    }

    def pull(cached_tokens):
        """Ends a request for which `engine-1` was to pull. Returns false if no pull was planned."""
        reservation = node.call("/v1/schedule", request)["reservation"]
        has_pull = reservation["plan"][0]["kind"] == "pull"
        progress = {"request": reservation, "state": "cancelled"}
        if has_pull:
            progress |= {"state": "ended", "cached_tokens": cached_tokens}
        node.call("/v1/report", {"reports": [progress]})
        return has_pull

    engines = [EchoEngine(), EchoEngine()]
    for engine in engines:
        engine.model_list = {"data": [{"id": "llama", "owned_by": "vllm"}]}
    with Publisher(2) as events, repeating(events.answer_replays, 0.01):
        hashes = list(range(1, 1 + len(prompt) // BLOCK_SIZE))
        for medium in "GPU", "CPU":
            stored = ["BlockStored", hashes, None, prompt, BLOCK_SIZE, None, medium]
            events.send(0, stored)
        # An engine that has sent no event would count as keeping the prompt after its first pull.
        events.send(1, ["BlockStored", [1], None, [7] * BLOCK_SIZE, BLOCK_SIZE, None])
        addresses = [engine.address for engine in engines]
        peer_tier = {"weights": "v1", "peer_port": 5710, "offload_chunk": 1}
        events.register(node, "llama", addresses, **peer_tier)
        browser.open(node)
        unfold(browser)

        until("a pull succeeds", lambda: pull(cached_tokens=4080))
        browser.wait_for("#pull-models", "1 done")
        browser.wait_for("#schedule-decisions", "from engine-0 → serve at engine-1")
        browser.wait_for("#hit-models", "pulled from another engine")

        until("a pull fails", lambda: pull(cached_tokens=0))
        browser.wait_for("#pull-engines", "in cooldown for")
        browser.set_size(390, 844)
        until(
            "the page fits a phone",
            lambda: browser.run("return document.documentElement.scrollWidth") <= 390,
        )
        browser.set_size(1200, 900)
        metrics = web.call(node.address, "/metrics")
    for outcome in "done", "failed":
        labels = f'tenant="default",model="llama",outcome="{outcome}"'
        assert f"kvindex_schedule_pulls_total{{{labels}}} 1\n" in metrics
    assert browser.console_errors("status of 429", "status of 503") == []


def user(text):
    return {"role": "user", "content": text}


def test_an_index_without_a_router_begins_with_its_queries(browser, screenshot, write):
    node = Node()
    flags = ["--register", f"http://{node.address}", "--model", "chat", "--rate", 5]
    processes.start(
        "replay", KVINDEX, "replay", RECORDINGS["chat"], *flags, "--linger", "3600s"
    )
    prompts = list(recorded_prompts("chat"))[:120]
    rounds = count()

    def query_some():
        for tokens in prompts[next(rounds) % 20 :: 20]:
            node.match("chat", tokens)

    def is_filled():
        steps = node.call("/v1/traffic")["total"]["steps"]
        # The picture of the documentation needs two minutes of data.
        return sum(bool(step["matched_share"]) for step in steps) >= (
            12 if write else 1
        )

    with repeating(query_some, pause=1):
        until("the plots have data", is_filled, seconds=600)
        browser.set_size(1440, 900)
        browser.set_color_scheme("light")
        browser.open(node)
        browser.wait_for("#figures", "Live event streams")
        browser.wait_for("#worker-rows", "vllm-7")
        assert browser.text("#figures-title") == "Queries"
        assert re.fullmatch(r"[\d,]+", figure(browser, "Queries"))
        assert re.fullmatch(r"[\d.]+ [µm]s", figure(browser, "Query latency"))
        assert re.fullmatch(r"[\d.]+ %", figure(browser, "Matched share"))
        assert re.fullmatch(r"\d of 8", figure(browser, "Live event streams"))
        assert browser.text("#next-step") == ""
        sections = ["#figures", "#worker-rows", "#hot", "#engines"]
        tops = [box(browser, section)["top"] for section in sections]
        assert tops == sorted(tops) and tops[1] < 900
        if write:
            time.sleep(4)  # The rates of batches need a second poll.
        screenshot("ui-index", "html", 900)

    # The first reported request brings the usual order back.
    plan = [{"kind": "serve", "worker_id": "vllm-0"}]
    request = {"request_id": 1, "model": "chat", "prompt_tokens": 16, "plan": plan}
    report = {"request": request, "state": "ended", "result": "served"}
    node.call("/v1/report", {"reports": [report]})
    browser.wait_for("#figures-title", "Requests")
    assert box(browser, "#engines")["top"] < box(browser, "#index")["top"]
    assert browser.console_errors("status of 429", "status of 503") == []


class Demo(Node):
    """The node of `kvindex demo --stay`, with three simulated engines that have metrics and requests."""

    def start(self, **_):
        recording = ROOT / "crates/emulator/cases/basic"
        flags = ["--stay", "--recording", recording, "--listen", self.address]
        self.process = processes.start("demo", KVINDEX, "demo", *flags)

        def simulated_engines():
            return [worker for worker in self.workers() if worker["address"]]

        until(
            "the demo has its engines",
            lambda: len(simulated_engines()) == 3,
            process=self.process,
        )
        for worker in self.workers():
            if not worker["address"]:
                self.command("unregister", worker["worker_id"])


def converse(router, number):
    """Holds a conversation that loses its prefix in the last turn, because the client changes an earlier part."""
    system = {"role": "system", "content": f"Task {number}. " + STORY * 40}
    messages = [system]
    client = "planner/2.1" if number % 3 else "summarizer/0.9"
    for turn in range(7):
        if turn == 6 and number % 3:
            system["content"] = f"Task {number}, now in plan mode. " + STORY * 40
        elif turn == 6:
            messages[3] = user(f"A summary of question 1 of task {number}.")
        messages.append(user(f"Question {turn} of task {number}. " + STORY * 3))
        chat = {
            "model": "simulated",
            "messages": messages,
            "max_tokens": 8,
            "stream": True,
            "stream_options": {"include_usage": True},
        }
        web.call(router.address, CHAT, chat, headers={"user-agent": client})
        answer = f"Answer {turn} of task {number}. " + STORY
        messages.append({"role": "assistant", "content": answer})


@pytest.fixture(scope="class")
def demo(request):
    """A single node whose engines have steady traffic, and lose some prefixes."""
    with processes.scope("test_status_page/demo"):
        node = Demo()
        router = Router(node, *PATIENT, *BYTE_TOKENS)
        router.wait("indexed_endpoints", 3)
        numbers = count()

        def is_filled():
            steps = node.call("/v1/traffic")["total"]["steps"]
            # The pictures of the documentation need a few minutes of data.
            wanted = 18 if request.config.getoption("--write") else 1
            return sum(step["requests"] > 0 for step in steps) >= wanted

        with repeating(lambda: converse(router, next(numbers)), pause=8):
            converse(router, next(numbers))
            converse(router, next(numbers))
            until("the plots have data", is_filled, seconds=600)
            yield node


class TestWithTraffic:
    @pytest.fixture
    def page(self, browser, demo):
        browser.set_size(1440, 900)
        browser.set_color_scheme("light")
        browser.open(demo)
        browser.wait_for("#loss-rows", "of planner")
        browser.wait_for("#figures", "by the engines' counters")
        yield browser
        assert browser.console_errors("status of 429", "status of 503") == []

    def test_the_first_screen_has_the_four_figures_and_then_the_engines(self, page):
        names = page.run(
            "return [...document.querySelectorAll('#figures h3')].map(name => name.textContent)"
        )
        assert names == FIGURES
        assert re.fullmatch(r"[\d.]+ %", figure(page, "Hit rate"))
        assert re.fullmatch(r"[\d.]+ m?s", figure(page, "Time to first token"))
        assert page.count("#figures path.line[d]") == 4
        assert page.count("#engine-rows tr") == 3
        sections = ["#figures", "#engines", "#losses", "#explain", "#index"]
        tops = [box(page, section)["top"] for section in sections]
        assert tops == sorted(tops)
        assert box(page, "#engine-rows")["bottom"] <= 900
        assert box(page, "#cluster")["height"] == 0, "a single node shows no shards"

    def test_losses_are_ranked_and_name_their_part_and_client(self, page, screenshot):
        page.wait_for("#loss-rows", "of summarizer")
        assert "messages[0]" in page.text("#loss-rows")
        amounts = page.run(
            "return [...document.querySelectorAll('#loss-rows .share b')].map(amount => amount.textContent)"
        )
        tokens = [int(re.sub(r"\D", "", amount)) for amount in amounts]
        assert len(tokens) > 1 and tokens == sorted(tokens, reverse=True)
        screenshot("ui-breaks", "#losses", 600)
        unfold(page)
        screenshot("ui-hits", "#hits", 600)

    def test_colors_follow_the_system_unless_the_switch_overrides_them(
        self, page, screenshot
    ):
        light = page.run(BACKGROUND)
        screenshot("ui-light", "html", 900)
        page.set_color_scheme("dark")
        dark = page.run(BACKGROUND)
        assert light != dark
        screenshot("ui-dark", "html", 900)
        for expected in [light, dark]:
            page.click("#theme")
            assert page.run(BACKGROUND) == expected
        page.click("#theme")

    def test_a_narrow_page_is_short_and_needs_no_horizontal_scrolling(
        self, page, screenshot
    ):
        page.set_size(390, 844)
        until(
            "the page fits",
            lambda: page.run("return document.documentElement.scrollWidth") <= 390,
        )
        assert box(page, "#figures")["bottom"] <= 844
        assert box(page, "html")["height"] <= 3 * 844
        screenshot("ui-narrow", "html", 2000)
