"""The documentation: its site, links, generated pages and commands."""

import functools
import json
import os
import re
import runpy
import shlex
import sys
import tomllib
from html.parser import HTMLParser
from urllib.parse import unquote, urlsplit

import pytest
import yaml

from rig import KVINDEX, ROOT, pages, processes, reference, tools
from rig.certificates import OPENSSL

DOCS = ROOT / "docs"
PAGES = re.findall(r"\]\((.*)\)", (DOCS / "SUMMARY.md").read_text())
# A block of code, and the comment before it.
BLOCK = re.compile(
    r"(?:^ *<!-- (?P<mark>[^\n]*) -->\n\n)?^ *```(?P<language>[^\n]*)\n(?P<code>.*?)^ *```$",
    re.M | re.S,
)
MAINTAINER_NOTE = re.compile(
    r"\brun in CI\b|\btest_readme\.py|\bTODO\b|\bFIXME\b", re.I
)
# A page's path and its anchor. In a URL or after a commit's hash, the path belongs to another tree.
PAGE_ADDRESS = re.compile(r"(?<![\w:/])(?:/?\.\./)*(docs/[\w/-]+\.md)(?:#([\w-]+))?")
# These files cite the pages of other projects.
FILES_WITH_FOREIGN_ADDRESSES = (
    "testing/deployments/",
    "kvindex-ingest/src/decode/mooncake_test.rs",
)
# The folder of each part of the table of contents.
FOLDERS = {
    "Use the index": "use",
    "Debug": "debug",
    "Connect engines": "engines",
    "Operate": "operate",
    "Reference": "reference",
    "Router": "router",
    "For contributors": "design.md",
}
START_NODE = (
    "kvindex serve &\nuntil curl -fs 127.0.0.1:9590/readyz; do sleep 0.1; done\n"
)
SERVICE = "use/service.md"
PUSH_EVENTS = "engines/push-events.md"


@pytest.mark.parametrize(
    "generate",
    [reference.settings, reference.commands, reference.api, reference.metrics],
)
def test_reference_is_current(generate, assert_current):
    assert_current(DOCS / f"reference/{generate.__name__}.md", generate())


def markdown_files():
    for folder, folders, files in os.walk(ROOT):
        folders[:] = [
            name
            for name in folders
            if name not in ("target", "build") and not name.startswith(".")
        ]
        yield from (ROOT / folder / name for name in files if name.endswith(".md"))


@functools.cache
def read_markdown(path):
    """Returns the links and the anchors of a file."""
    text = BLOCK.sub("", path.read_text())
    anchors = {
        re.sub(r"[^\w -]", "", it.lower()).replace(" ", "-")
        for it in re.findall(r"^#+ (.*)", text, re.M)
    }
    return re.findall(r"\]\(([^)\s]+)\)", re.sub(r"`.*?`", "", text)), anchors


@functools.cache
def read_html(path):
    """Returns the links and the anchors of a file."""
    parser = HTMLParser()
    attributes = []
    parser.handle_starttag = lambda _, found: attributes.extend(found)
    parser.feed(path.read_text())
    return [it for key, it in attributes if key in ("href", "src")], {
        it for key, it in attributes if key == "id"
    }


def dead_links(files, read, root):
    """Links to other sites are not checked, because tests have no network."""
    for file in files:
        for url in (url for url in map(urlsplit, read(file)[0]) if not url.scheme):
            target = (file.parent / unquote(url.path)).resolve() if url.path else file
            exists = target.exists() and target.is_relative_to(root)
            if not exists or (
                url.fragment and unquote(url.fragment) not in read(target)[1]
            ):
                yield f"{file.relative_to(root)}: {url.geturl()}"


def test_links_in_markdown_files():
    assert not (dead := list(dead_links(markdown_files(), read_markdown, ROOT))), (
        "\n".join(dead)
    )


def test_addresses_outside_links_name_existing_pages():
    """Alerts, the chart, scripts and comments name pages by their paths from the root."""
    dead = []
    addresses = 0
    for name in processes.run("git", "-C", ROOT, "ls-files").stdout.splitlines():
        if name.startswith(FILES_WITH_FOREIGN_ADDRESSES) or not (ROOT / name).exists():
            continue
        text = (ROOT / name).read_text(errors="ignore")
        for page, anchor in PAGE_ADDRESS.findall(text):
            addresses += 1
            exists = (ROOT / page).is_file()
            if not exists or (anchor and anchor not in read_markdown(ROOT / page)[1]):
                dead.append(f"{name}: {page} {anchor}")
    assert addresses > 100 and not dead, "\n".join(dead)


@functools.cache
def built_site():
    """Returns the folder of the site."""
    log = processes.run(tools.MDBOOK / "bin/mdbook", "build", DOCS).stderr
    assert "WARN" not in log and "ERROR" not in log, log
    return (ROOT / "target/site").resolve()


@pytest.mark.needs(tools.MDBOOK)
def test_site_builds_with_search_and_without_dead_links():
    site = built_site()
    assert "router/queue.html#waiting" in next(site.glob("searchindex*.js")).read_text()
    files = [file for file in site.rglob("*.html") if file.name != "404.html"]
    assert not (dead := list(dead_links(files, read_html, site))), "\n".join(dead)


def visible_text(path):
    parser = HTMLParser()
    pieces = []
    parser.handle_data = pieces.append
    parser.feed(path.read_text())
    return "".join(pieces)


@pytest.mark.needs(tools.MDBOOK)
def test_site_shows_no_notes_for_maintainers():
    notes = [
        f"{page}: {line}"
        for page in PAGES
        for line in visible_text(
            (built_site() / page).with_suffix(".html")
        ).splitlines()
        if MAINTAINER_NOTE.search(line)
    ]
    assert not notes, "\n".join(notes)


def test_navigation_has_every_page():
    files = {str(path.relative_to(DOCS)) for path in DOCS.rglob("*.md")}
    assert files == {*PAGES, "SUMMARY.md"}


def test_folders_mirror_the_table_of_contents():
    _, *parts = (DOCS / "SUMMARY.md").read_text().split("\n# ")
    for part in parts:
        title = part.splitlines()[0]
        assert set(re.findall(r"\]\(([^/)]*)", part)) == {FOLDERS[title]}, title


def test_pages_name_only_existing_settings_and_metrics():
    known = "".join(
        (DOCS / f"reference/{name}.md").read_text() for name in ("settings", "metrics")
    )
    # The plugin for llm-d has parameters and a metric of its own.
    plugin = "".join(
        path.read_text() for path in (ROOT / "integrations/llm-d").rglob("*.go")
    )
    known += "".join(f"`{it}`" for it in re.findall(r'Name: +"(\w+)"', plugin))
    known += "".join(f"`tls.{it}`" for it in re.findall(r'json:"(\w+)"', plugin))
    values = yaml.safe_load((ROOT / "deploy/helm/kvindex/values.yaml").read_text())
    known += "".join(f"`access.{it}`" for it in values["access"])
    name = r"`(?:(?:server|limits|cluster|ingest|discovery|compat|access|tls)\.|kvindex_)\w*[a-z0-9](?=[` {])"
    # The changelog's upgrade steps name what is gone.
    for page in set(markdown_files()) - {ROOT / "CHANGELOG.md"}:
        assert [
            it for it in re.findall(name, page.read_text()) if f"{it}`" not in known
        ] == [], page


def blocks(page):
    return BLOCK.finditer((DOCS / page).read_text())


def marked_commands(page):
    return [
        block for block in blocks(page) if "run in ci" in (block["mark"] or "").lower()
    ]


def script(page):
    return "".join(
        block["code"]
        for block in blocks(page)
        if block["language"] == "sh" and not block["mark"]
    )


def test_commands_that_do_not_run_here_are_marked():
    tested = pages.section("README.md", "Use it")
    tested += pages.section("docs/router/quickstart.md", "Start the router")
    tested += pages.section("docs/router/quickstart.md", "Send a request")
    for page in PAGES:
        marks = re.findall(r"<!-- (.*run in CI.*) -->", (DOCS / page).read_text(), re.I)
        assert marks == [block["mark"] for block in marked_commands(page)], (
            f"{page}: a mark needs an empty line and then its block"
        )
        for block in blocks(page):
            assert block["language"] not in ("", "bash", "shell", "console"), (
                f"{page}: use sh or text"
            )
            if block["mark"] == "Run in CI by `test_readme.py`.":
                assert block["code"] in tested, page
            elif block["mark"] and block["language"] == "sh":
                assert re.fullmatch(r"Not run in CI: .+\.", block["mark"]), page


def python_check(page):
    """Returns commands that repeat a page's Python program until it prints the text block after it. On a busy machine,
    a query can miss its deadline."""
    code = [(block["language"], block["code"]) for block in blocks(page)]
    position = [language for language, _ in code].index("python")
    program = shlex.quote(code[position][1])
    shown = shlex.quote(code[position + 1][1].strip())
    return (
        f'until [ "$({sys.executable} -B -c {program})" = {shown} ]; do sleep 1; done\n'
    )


@pytest.mark.needs(tools.SHELL, tools.NEWEST_GRPC)
@pytest.mark.parametrize("page", [page for page in PAGES if script(page)])
def test_commands_succeed(page, own_network, folder):
    """Runs a page's blocks in one shell. A page that starts no node gets one with pushed events."""
    commands = script(page)
    if "kvindex serve" not in commands:
        commands = (
            START_NODE + ("" if page == PUSH_EVENTS else script(PUSH_EVENTS)) + commands
        )
    if page == SERVICE:
        commands += python_check(page)
    (folder / "kvindex").symlink_to(KVINDEX)
    (folder / "openssl").symlink_to(OPENSSL)
    # The long deadline keeps a busy node from rejecting a query.
    (folder / ".curlrc").write_text(
        'fail\nnoproxy = "*"\nheader = "grpc-timeout: 60S"\n'
    )
    env = {
        "PATH": f"{folder}:{tools.SHELL / 'bin'}:{os.environ['PATH']}",
        "CURL_HOME": folder,
        "PYTHONPATH": f"{ROOT}/python/src:{tools.NEWEST_GRPC.folder}",
    }
    assert (
        processes.start(
            "shell", "bash", "-exo", "pipefail", "-c", commands, env=env
        ).wait(timeout=300)
        == 0
    )


def test_benchmark_tables_and_plots_are_current(assert_current):
    report = runpy.run_path(str(ROOT / "bench/report.py"))
    for path, text in report["rendered_files"]():
        assert_current(path, text)


def test_benchmarks_page_has_the_totals_of_the_recordings():
    page = ROOT / "kvindex-server/tests/it/recorded_engines/README.md"
    recordings = page.read_text()
    totals = re.search(r"^\| \*\*all\*\* \| (\d+) \| (\d+) \|", recordings, re.M)
    answers, exact = map(int, totals.groups())
    sentence = f"Of {answers:,} matches by tokens, {exact:,} equal"
    assert sentence in (DOCS / "benchmarks.md").read_text()


def test_each_published_result_has_a_command_and_names_its_origin():
    benchmarks = tomllib.loads((ROOT / "bench/results.toml").read_text())
    listed = {
        ROOT / benchmark["folder"] / f"results/{name}.json"
        for name, benchmark in benchmarks.items()
    }
    assert listed == {
        path
        for folder in ("bench", "router/bench")
        for path in ROOT.glob(f"{folder}/*/results/*.json")
    }
    for path in listed:
        conditions = json.loads(path.read_text())["conditions"]
        assert conditions.get("commit") and "CPU" in conditions, path
