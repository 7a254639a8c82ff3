"""Processes that end with their test, in a network namespace where all ports are free and no other machine connects."""

import contextlib
import ctypes
import fcntl
import os
import shutil
import signal
import socket
import struct
import subprocess
import time
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

from rig import TARGET

# Below the range from which Linux takes the ports of outgoing connections.
ports = count(20000)


def isolate_network():
    """Moves this thread into a new network namespace with only loopback. Call it first before any thread starts."""
    user = os.geteuid()
    group = os.getegid()
    os.unshare(os.CLONE_NEWNET | (os.CLONE_NEWUSER if user else 0))
    if user:
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"0 {user} 1")
        Path("/proc/self/gid_map").write_text(f"0 {group} 1")
    set_interface_flags = 0x8914  # SIOCSIFFLAGS
    up = 1  # IFF_UP
    with socket.socket() as any_socket:
        fcntl.ioctl(any_socket, set_interface_flags, struct.pack("16sH22x", b"lo", up))


@dataclass
class Scope:
    folder: Path
    processes: list = field(default_factory=list)


scopes = []


@contextlib.contextmanager
def scope(name):
    """Owns the processes that start inside it, and a folder for their logs and files: target/e2e/logs/NAME."""
    current = Scope(TARGET / "logs" / name)
    shutil.rmtree(current.folder, ignore_errors=True)
    current.folder.mkdir(parents=True)
    scopes.append(current)
    try:
        yield current
    finally:
        scopes.remove(current)
        for process in reversed(current.processes):
            kill(process)


@contextlib.contextmanager
def within(outer):
    """Gives the processes that start inside it to a scope that outlives the current one."""
    scopes.append(outer)
    try:
        yield
    finally:
        scopes.pop()


def folder():
    """Returns the folder of the innermost scope."""
    return scopes[-1].folder


def environment(extra=None):
    """Returns the environment for a child, without the variables that would change kvindex's settings."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("KVINDEX_")
    }
    return inherited | {name: str(value) for name, value in (extra or {}).items()}


def start(name, *command, env=None, **options):
    """Starts a process that ends with the innermost scope. Its output goes to the file `process.log`."""
    owner = scopes[-1]
    path = owner.folder / f"{name}.log"
    with path.open("a") as log:
        options = {
            "stdin": subprocess.DEVNULL,
            "stdout": log,
            "stderr": log,
            "cwd": owner.folder,
        } | options
        process = subprocess.Popen(
            list(map(str, command)),
            env=environment(env),
            start_new_session=True,
            **options,
        )
    process.log = path
    owner.processes.append(process)
    return process


def kill(process):
    """Kills a process and its children."""
    if not getattr(process, "is_killed", False):
        process.is_killed = True
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        # vLLM's supervisor of ranks puts its children into other groups of the session.
        for pid in (int(name) for name in os.listdir("/proc") if name.isdigit()):
            with contextlib.suppress(ProcessLookupError):
                if os.getsid(pid) == process.pid:
                    os.kill(pid, signal.SIGKILL)
        process.wait()


def run(*command, env=None, check=True, timeout=600, **options):
    """Runs a program to its end and returns the `CompletedProcess`. With `check`, the program must succeed."""
    words = [str(word) for word in command]
    options.setdefault("input", "")
    done = subprocess.run(
        words,
        env=environment(env),
        capture_output=True,
        text=True,
        timeout=timeout,
        **options,
    )
    assert done.returncode == 0 or not check, (
        f"{' '.join(words)} failed:\n{done.stdout[-4000:]}{done.stderr[-4000:]}"
    )
    return done


def until(what, condition, seconds=60, process=None):
    """Returns the first true result of `condition`, which may raise `OSError` before. Fails early if `process` ends."""
    deadline = time.monotonic() + seconds
    last = None
    while time.monotonic() < deadline:
        try:
            if last := condition():
                return last
        except OSError as error:
            last = error
        if process and process.poll() is not None:
            raise ChildProcessError(
                f"waiting until {what}: the process ended\n{process.log.read_text()[-4000:]}"
            )
        time.sleep(0.05)
    raise TimeoutError(f"waited {seconds} s until {what}; last result: {last!r}")


def wait_for_log(process, text, times=1):
    """Returns a process's log once it contains `text` that many times.

    kvindex writes its log on a separate thread, so a line may appear later than the response or metric that it belongs to.
    """

    def log_with_text():
        log = process.log.read_text()
        return log if log.count(text) >= times else None

    return until(f"the log contains {text!r}", log_with_text, process=process)


def cpu_seconds(process):
    """Returns the CPU time of a running process, with that of its ended threads. The benchmarks use it."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(process.pid, ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    return time.clock_gettime(clock.value)


def listens(port):
    """Returns True if a port of loopback accepts connections. Raises `OSError` otherwise, as `until` expects."""
    socket.create_connection(("127.0.0.1", port)).close()
    return True
