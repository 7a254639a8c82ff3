"""The Python client: its generated modules, its types, and its own tests against real nodes.

Runs mypy, and the oldest and the newest supported grpcio.
"""

import shutil
import sys

import pytest

from rig import KVINDEX, ROOT, processes, release, tools

PACKAGE = ROOT / "python"


def run_module(*arguments, path, env=None, **options):
    """Runs a Python module that sees only the standard library and the folders in `path`."""
    env = {"PYTHONPATH": ":".join(map(str, path)), **(env or {})}
    return processes.run(sys.executable, "-S", "-m", *arguments, env=env, **options)


@pytest.mark.needs(tools.PROTOC)
def test_message_modules_are_generated_from_the_protocol(folder, assert_current):
    protocol = ROOT / "proto"
    sources = sorted((protocol / "kvindex/v1").glob("*.proto"))
    flags = [f"-I{protocol}", f"--python_out={folder}", f"--pyi_out={folder}"]
    run_module("grpc_tools.protoc", *flags, *sources, path=[tools.PROTOC.folder])
    modules = PACKAGE / "src/kvindex/v1"
    generated = {file.name: file.read_text() for file in folder.glob("kvindex/v1/*")}
    for name, text in generated.items():
        assert_current(modules / name, text)
    assert {file.name for file in modules.glob("*_pb2.*")} == set(generated)


@pytest.mark.needs(tools.MYPY, tools.NEWEST_GRPC)
def test_types_are_correct():
    path = [tools.MYPY.folder, tools.NEWEST_GRPC.folder]
    run_module("mypy", "--cache-dir=/dev/null", path=path, cwd=PACKAGE)


@pytest.fixture(scope="module")
def installed():
    """The folder into which pip has installed the package. Needs `tools.WHEELHOUSE`."""
    # Built from a copy, because building leaves files beside the sources.
    source = shutil.copytree(PACKAGE, processes.folder() / "source")
    target = processes.folder() / "installed"
    install = [sys.executable, "-m", "pip", "install", "--no-deps", "--target", target]
    processes.run(*install, source, env=release.OFFLINE_PIP)
    return target


@pytest.mark.parametrize(
    "libraries",
    [
        pytest.param(
            tool,
            id=tool.name,
            marks=pytest.mark.needs(tool, tools.WHEELHOUSE, tools.NUMPY),
        )
        for tool in (tools.OLDEST_GRPC, tools.NEWEST_GRPC)
    ],
)
def test_own_tests_pass(libraries, installed, folder, record):
    done = run_module(
        *("unittest", "discover", "--start-directory", PACKAGE / "tests"),
        path=[installed, libraries.folder, tools.NUMPY.folder],
        env={"KVINDEX_BIN": KVINDEX},
        cwd=folder,
    )
    record(next(line for line in done.stderr.splitlines() if line.startswith("Ran ")))
