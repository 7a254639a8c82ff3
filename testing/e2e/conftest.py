"""The fixtures of all tests, and the rule for tools that are missing: a skip, or with CI=true a failure."""

import os
import re
import signal

import pytest

from rig import processes, release, tools
from rig.browser import Browser
from rig.node import Node, start_cluster

IS_CI = os.environ.get("CI") == "true"


def pytest_addoption(parser):
    parser.addoption(
        "--write",
        action="store_true",
        help="write generated files, screenshots and the protocol's baseline into the repository",
    )


def pytest_itemcollected(item):
    """Lets `-m generated` select the tests of all generated files."""
    if "assert_current" in item.fixturenames:
        item.add_marker("generated")


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session):
    """Installs the tools of the selected tests, and then leaves the machine's network."""
    if session.config.option.collectonly or session.testsfailed:
        return
    unavailable = {}
    for item in session.items:
        if reason := missing_paths(item):
            item.add_marker(pytest.mark.skip(reason=reason))
            # .ci/run repeats such lines below its table.
            print(f"NOT CHECKED: {item.nodeid}: {reason}")
            continue
        for tool in (tool for mark in item.iter_markers("needs") for tool in mark.args):
            if tool not in unavailable:
                unavailable[tool] = install(tool)
            if unavailable[tool]:
                item.add_marker(pytest.mark.skip(reason=unavailable[tool]))
    processes.isolate_network()
    # Runs the fixtures' teardown, which ends the processes.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def missing_paths(item):
    """Returns the reason to skip a test whose `provided` programs or files are not named, or else an empty text."""
    needed = (each for mark in item.iter_markers("provided") for each in mark.args)
    return "; ".join(each.missing for each in needed if each.missing)


def install(tool):
    """Returns the reason if the tool is unavailable."""
    try:
        return tool.install()
    except tools.Unavailable as error:
        if IS_CI:
            pytest.exit(f"{error}; with CI=true no test is skipped", returncode=1)
        return str(error)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    """Turns skips into failures in CI, and adds the end of each process's log to a failure."""
    report = yield
    is_expected = hasattr(report, "wasxfail") or missing_paths(item)
    if IS_CI and report.skipped and not is_expected:
        report.outcome = "failed"
        report.longrepr = f"with CI=true no test is skipped: {report.longrepr}"
    if report.failed:
        for log in (
            log
            for scope in processes.scopes
            for log in sorted(scope.folder.glob("*.log"))
        ):
            report.sections.append((str(log), log.read_text(errors="replace")[-1500:]))
    return report


def pytest_terminal_summary(terminalreporter):
    """Prints what tests have recorded: the rows of the truth table, and measurements."""
    reports = [
        report
        for outcome in ("passed", "failed")
        for report in terminalreporter.getreports(outcome)
    ]
    if rows := [
        row
        for report in reports
        for name, row in report.user_properties
        if name == "truth"
    ]:
        terminalreporter.section("the index's match against the engine's cached_tokens")
        for row in [
            ("engine", "requests", "hits", "equal", "too low", "too high"),
            *rows,
        ]:
            terminalreporter.line("{:32}{:>10}{:>10}{:>10}{:>10}{:>10}".format(*row))
    if lines := [
        line
        for report in reports
        for name, line in report.user_properties
        if name == "measured"
    ]:
        terminalreporter.section("measurements")
        terminalreporter.line("\n".join(lines))


@pytest.fixture(scope="module", autouse=True)
def module_scope(request):
    """Owns the processes that the tests of a file share."""
    with processes.scope(request.path.stem) as scope:
        yield scope


@pytest.fixture(autouse=True)
def folder(request):
    """Owns the processes of one test. Returns the folder for its files."""
    name = re.sub(r"[^\w.-]+", "-", request.node.name).strip("-")
    with processes.scope(f"{request.path.stem}/{name}") as scope:
        yield scope.folder


@pytest.fixture
def write(request):
    """True if the test is to write its files into the repository."""
    return request.config.getoption("--write")


@pytest.fixture
def assert_current(write):
    """Returns a function that compares a generated file with the text that it should have. `--write` writes it."""

    def compare(path, text):
        if write:
            path.write_text(text)
        assert path.read_text() == text, (
            f"{path} is out of date; run `.ci/check --write`"
        )

    return compare


@pytest.fixture
def record(request, record_property):
    """Returns a function that adds a line to the measurements at the end of the run."""
    return lambda line: record_property("measured", f"{request.node.name}: {line}")


@pytest.fixture
def own_network():
    """The documentation's ports are fixed, and endpoints of earlier tests may still listen on them."""
    with open("/proc/thread-self/ns/net") as shared:
        processes.isolate_network()
        yield
        os.setns(shared, os.CLONE_NEWNET)


@pytest.fixture
def node():
    return Node()


@pytest.fixture
def cluster():
    """Three nodes."""
    return start_cluster()


@pytest.fixture(scope="module")
def release_files(module_scope):
    """The folder with the files of a release. Needs `release.TOOLS`."""
    with processes.within(module_scope):
        return release.files()


@pytest.fixture(scope="module")
def browser():
    """Needs `tools.CHROMIUM`."""
    return Browser()
