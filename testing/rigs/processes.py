"""Runs kvindex and downloaded programs in a network namespace, for the scripts in .ci/ and bench/."""

import atexit
import fcntl
import http.client
import json
import os
import platform
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import time
from itertools import count
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
KVINDEX = Path(os.environ.get("KVINDEX_BIN", ROOT / "target/debug/kvindex")).resolve()
ports = count(20000)
started = []


def download(tools, wheels, packages):
    """Unpacks wheels and Debian packages into `tools`. Uses its own package lists, so it needs no root."""
    shutil.rmtree(tools, ignore_errors=True)
    (tools / "lists/partial").mkdir(parents=True)
    subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", tools, *wheels], check=True)
    if packages:
        apt = ["apt-get", "-qq", "-o", f"Dir::State::lists={tools}/lists", "-o", f"Dir::Cache={tools}/lists"]
        subprocess.run([*apt, "update"], cwd=tools)  # may fail for a source that is not needed
        subprocess.run([*apt, "download", *packages], cwd=tools, check=True)
    for package in tools.glob("*.deb"):
        subprocess.run(["dpkg", "-x", package, tools], check=True)
    (tools / wheels[0]).touch()


def enter_namespace(tools, wheels, packages=()):
    """Restarts the script in a network namespace, where all ports are free and no other machine can connect. Then
    changes to a temporary folder."""
    if "KVINDEX_RIG" not in os.environ:
        unshare = ["unshare", "--net"] + (["--map-root-user"] if os.getuid() else [])
        try:
            if not (tools / wheels[0]).exists():
                download(tools, wheels, packages)
            subprocess.run([*unshare, "true"], check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            if os.environ.get("CI") == "true" and platform.machine() == "x86_64":
                raise
            print(f"SKIPPED: cannot run {wheels[0]}: {error}")
            sys.exit(0)
        libraries = ":".join({str(path.parent) for path in tools.glob("**/*-linux-gnu/*.so.*")})
        env = dict(os.environ, KVINDEX_RIG="1", PYTHONPATH=str(tools), LD_LIBRARY_PATH=libraries)
        os.execvpe("unshare", [*unshare, sys.executable, "-uB", *sys.argv], env)
    del os.environ["KVINDEX_RIG"]
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, 0x8914, struct.pack("16sH22x", b"lo", 1))  # SIOCSIFFLAGS: up
    os.chdir(tempfile.mkdtemp())
    atexit.register(shutil.rmtree, os.getcwd())
    atexit.register(stop_all)


def start(*command, **options):
    """Starts a process that ends with the script."""
    process = subprocess.Popen([str(word) for word in command], stdout=subprocess.DEVNULL, **options)
    started.append(process)
    return process


def stop_all():
    while started:
        started[-1].kill()
        started.pop().wait()


def until(what, condition):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except OSError:
            pass
        time.sleep(0.05)
    raise TimeoutError(what)


def call(port, path, body=None):
    """Returns the text of a successful response."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    connection.request("POST" if body else "GET", path, body and json.dumps(body))
    response = connection.getresponse()
    text = response.read().decode()
    if response.status != 200:
        raise OSError(f"{path}: {response.status} {text}")
    return text


def metric(port, name):
    return next(float(line.split()[-1]) for line in call(port, "/metrics").splitlines() if line.startswith(name + " "))


class Node:
    def __init__(self, config, *flags):
        self.port = next(ports)
        self.file = Path(f"{self.port}.toml")
        self.file.write_text(config)
        self.process = start(KVINDEX, "serve", "--config", self.file, "--listen", f"127.0.0.1:{self.port}", "--log-filter", "error", *flags)
        until("the node is ready", lambda: call(self.port, "/readyz"))
        until("the node has found the masters", lambda: all(pool["state"] != "unknown" for pool in self.call("/v1/workers")["pools"]))

    def call(self, path, body=None):
        return json.loads(call(self.port, path, body))

    def add_worker(self, worker_id, model, cached, block_size=16, medium="GPU", **fields):
        """Registers a worker that has cached these tokens."""
        self.call("/v1/workers", {"worker_id": worker_id, "model": model, **fields})
        hashes = list(range(1, len(cached) // block_size + 1))
        event = {"type": "stored", "block_hashes": hashes, "token_ids": cached, "block_size": block_size, "medium": medium}
        self.call("/v1/publish", {"worker_id": worker_id, "generation": 1, "seq": 0, "events": [event]})
