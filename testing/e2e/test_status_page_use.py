"""The status page during an outage, with many engines, and by touch and keyboard."""

import hashlib
import http.server
import json
import re
import threading
from types import SimpleNamespace

import pytest
from selenium.webdriver import ActionChains, Keys

from rig import KVINDEX, processes, tools, web
from rig.endpoints import EchoEngine, SimulatedEngine
from rig.node import Node
from rig.processes import ports, until

pytestmark = pytest.mark.needs(tools.CHROMIUM)

PLOT = "#figures .plot svg"
TOKENS = list(range(64))


def open_page(browser, node, width=1200):
    browser.set_size(width, 844)
    browser.open(node)
    browser.wait_for("#age", "up to date")
    browser.run("document.querySelectorAll('details').forEach(it => it.open = true)")


def is_in_view(browser, selector):
    return browser.run(
        "const box = document.querySelector(arguments[0]).getBoundingClientRect();"
        "return box.height > 0 && box.top >= 0 && box.bottom <= innerHeight + 1",
        selector,
    )


def explain(browser, form, prompt, model="m"):
    browser.run("document.getElementById('explain-result').replaceChildren()")
    fields = {"format": form, "model": model, "prompt": json.dumps(prompt)}
    browser.submit("explain-form", {f"explain-{key}": fields[key] for key in fields})
    return until(
        "the form has a result",
        lambda: browser.text("#explain-result") or browser.text("#explain-status.bad"),
    )


def press(browser, key):
    ActionChains(browser.driver).send_keys(key).perform()


def test_figures_look_old_from_the_first_failed_call_on(browser, node):
    engine = SimulatedEngine(node)
    request = {"model": "simulated", "prompt": "a story " * 20}
    web.call(engine.address, "/v1/completions", request)
    open_page(browser, node, width=390)
    until(
        "the prompt is cached", lambda: "100 %" in explain(browser, "request", request)
    )
    assert "now" in browser.text("#figures")

    processes.kill(node.process)
    browser.wait_for("#notices", "cannot be reached")
    assert "up to date" not in browser.text("#age")
    for selector in "#figures", "#hit-models", "#explain-result":
        assert not re.search(r"\b(now|ago)\b", browser.text(selector)), selector
    style = "return getComputedStyle(document.getElementById('engines')).filter"
    assert "grayscale" in browser.run(style)
    browser.run("scrollTo({top: 900, behavior: 'instant'})")
    assert is_in_view(browser, "#outdated")

    minutes = "document.getElementById('hit-minutes')"
    browser.run(f"{minutes}.value = 1440; {minutes}.dispatchEvent(new Event('change'))")
    until("the label is back", lambda: browser.run(f"return {minutes}.value") == "10")

    node.start()
    browser.wait_for("#age", "up to date")
    assert browser.text("#outdated") == ""


def test_a_proxys_error_page_causes_one_notice(browser, node):
    class Proxy(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            try:
                with web.send(node.address, self.path) as response:
                    status, body = response.status, response.read()
                    kind = response.getheader("content-type")
            except OSError:
                status, body, kind = 502, b"<html>Bad Gateway</html>", "text/html"
            self.send_response(status)
            self.send_header("content-type", kind)
            if status == 307:
                self.send_header("location", "ui")
            self.end_headers()
            self.wfile.write(body)

    port = next(ports)
    with http.server.ThreadingHTTPServer(("127.0.0.1", port), Proxy) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        open_page(browser, SimpleNamespace(address=f"127.0.0.1:{port}"))
        processes.kill(node.process)
        browser.wait_for("#notices", "status 502")
        assert browser.count("#notices li") == 1
        assert "html" not in browser.text("#notices")
        assert "Not up to date" in browser.text("#outdated")
        proxy.shutdown()


def test_the_worst_engine_is_in_view_with_all_its_columns(browser, node):
    engines = [EchoEngine() for _ in range(12)]
    engines[10].waiting = 17
    for number, engine in enumerate(engines):
        worker = {"worker_id": f"e{number:02}", "model": "llama"}
        node.change("/v1/workers", worker | {"address": engine.address})
    open_page(browser, node, width=390)
    browser.wait_for("#engine-rows tr", "e10")
    assert browser.count("#engine-rows tr") == 8
    assert "llama" in browser.text("#engine-rows tr")
    hidden = "return [...document.querySelectorAll('#engine-rows td')].filter(it => !it.offsetHeight)"
    assert browser.run(hidden) == []


def test_explain_names_the_models_an_engine_without_events_and_a_drain(browser, node):
    node.add_worker("pushing", "m", TOKENS)
    node.command("drain", "pushing")
    plain = {"worker_id": "plain", "model": "plain", "address": EchoEngine().address}
    node.change("/v1/workers", plain)
    open_page(browser, node)
    result = explain(browser, "token_ids", TOKENS, model="plain")
    assert "publishes no KV events" in result
    assert "announced nothing" not in result
    assert "drained" in explain(browser, "token_ids", TOKENS)

    node.command("unregister", "plain")
    SimulatedEngine(node)
    request = {"model": "simulatd", "messages": [{"role": "user", "content": "hello"}]}
    assert "known models: m, simulated" in explain(browser, "request", request)
    color = (
        "return getComputedStyle(document.getElementById(arguments[0])).backgroundColor"
    )
    assert browser.run(color, "explain-model") != browser.run(color, "explain-tenant")


def test_a_plot_shows_a_steps_value_by_touch_and_by_keyboard(browser, node):
    node.add_worker("a", "m", TOKENS)
    node.match("m", TOKENS)
    open_page(browser, node, width=390)
    browser.wait_for("#figures-title", "Queries")
    box = browser.run(
        "const plot = document.querySelector(arguments[0]);"
        "plot.scrollIntoView({behavior: 'instant', block: 'center'});"
        "return plot.getBoundingClientRect().toJSON()",
        PLOT,
    )
    finger = {"x": box["x"] + box["width"] / 4, "y": box["y"] + box["height"] / 2}
    for kind, points in ("touchStart", [finger]), ("touchEnd", []):
        browser.devtools("Input.dispatchTouchEvent", type=kind, touchPoints=points)
    browser.wait_for("#figures .scale", "ago: ")

    open_page(browser, node)
    browser.run("document.querySelector(arguments[0]).focus()", PLOT)
    browser.wait_for("#figures .scale", "now: ")
    press(browser, Keys.ARROW_LEFT)
    browser.wait_for("#figures .scale", " s ago: ")


def test_a_refresh_keeps_the_focus_and_what_the_user_has_typed(browser, node):
    node.add_worker("a", "m", TOKENS)
    node.match("m", TOKENS)
    open_page(browser, node)
    browser.wait_for("#hot-rows", "Explain")
    browser.run("document.getElementById('explain-model').value = ''")
    browser.run("(window.old = document.querySelector('#hot-rows button')).focus()")

    def is_replaced():
        node.match("m", TOKENS)
        return not browser.run("return window.old.isConnected")

    until("a poll replaces the button", is_replaced)
    assert browser.run("return document.getElementById('explain-model').value") == ""
    press(browser, Keys.ENTER)
    browser.wait_for("#explain-result", "64 of 64 tokens")

    for width in 768, 800:
        browser.set_size(width, 844)
        assert browser.run("return document.documentElement.scrollWidth") <= width


def test_a_token_in_curly_quotes_is_rejected(browser, folder):
    digest = hashlib.sha256(b"token").hexdigest()
    access = folder / "access.toml"
    access.write_text(
        f'[[tokens]]\nname = "page"\nsha256 = "{digest}"\nrights = ["read"]\ntenants = ["*"]\n'
    )
    browser.open(Node("--access-file", access))
    until("the page asks for a token", lambda: browser.count("#sign-in[open]"))
    browser.submit("sign-in-form", {"sign-in-token": "“token”"})
    browser.wait_for("#sign-in-error", "Token rejected")


def test_the_demo_has_a_client_that_breaks_its_cache(browser):
    address = f"127.0.0.1:{next(ports)}"
    demo = processes.start("demo", KVINDEX, "demo", "--stay", "--listen", address)
    until("the demo's node is ready", lambda: web.call(address, "/readyz"), 60, demo)
    open_page(browser, SimpleNamespace(address=address))
    until("a loss", lambda: "careless-agent" in browser.text("#loss-rows"), 180, demo)
