"""A machine made of user, network, mount and process namespaces. Its root is an unused user id of the host.

It cannot change the host's files, cgroups or sysctls, and its only network link leads to the tests' network namespace.
All its processes end with its first one, which runs this file as a program. Needs root.
"""

import ctypes
import json
import os
import signal
import socket
import subprocess
import sys
from itertools import count
from pathlib import Path

from rig import processes, tools

# The host's user and group id of the sandbox's root.
ROOT_ID = 1_900_000_000
HOST_NAME = "node"
# Folders that are empty, writable and in memory.
SCRATCH = ["/run", "/tmp", "/var/lib", "/var/log"]
# The folder of `tools.KUBERNETES` inside.
TOOLS = "/run/tools"

MS_BIND = 1 << 12
MS_REC = 1 << 14
MS_PRIVATE = 1 << 18
MS_SHARED = 1 << 20
NAMESPACES = (
    os.CLONE_NEWUSER
    | os.CLONE_NEWNET
    | os.CLONE_NEWNS
    | os.CLONE_NEWPID
    | os.CLONE_NEWUTS
    | os.CLONE_NEWIPC
)

numbers = count(1)


class Sandbox:
    """`folders` maps paths inside, below one of `SCRATCH`, to folders of the host. The tests reach it at `address`."""

    def __init__(self, folders):
        folders = json.dumps({TOOLS: tools.KUBERNETES.folder} | folders, default=str)
        command = [sys.executable, "-m", "rig.sandbox", folders]
        self._process = processes.start(
            "sandbox", *command, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        self._proc = Path(f"/proc/{self._process.pid}")
        self._expect("unshared")
        for name in "uid_map", "gid_map":
            (self._proc / name).write_text(f"0 {ROOT_ID} 65536")
        os.write(self._process.stdin.fileno(), b"mapped\n")
        self._expect("ready")
        self._connect(next(numbers))

    def start(self, program, *arguments):
        """Starts a program inside, like `processes.start`."""
        return processes.start(program, *self._enter(), program, *arguments)

    def run(self, *command, **options):
        """Runs a program inside, like `processes.run`."""
        return processes.run(*self._enter(), *command, **options)

    def route(self, network):
        """Lets the tests reach a network behind the sandbox."""
        self.run("sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward")
        ip_outside(f"route replace {network} via {self.address}")

    def add_outside_address(self):
        """Returns a new address of the tests' network namespace that the sandbox can reach."""
        address = next(self._free_addresses)
        ip_outside(f"address add {address}/24 dev {self._link}")
        return address

    def _expect(self, word):
        line = self._process.stdout.readline().decode()
        assert line.strip() == word, (
            f"cannot create the namespaces:\n{self._process.log.read_text()}"
        )

    def _enter(self):
        namespaces = [
            "--user",
            "--net",
            "--mount",
            "--uts",
            "--ipc",
            f"--pid={self._proc}/ns/pid_for_children",
        ]
        path = f"{TOOLS}/bin:{TOOLS}/usr/bin:{TOOLS}/usr/sbin:/usr/bin:/usr/sbin"
        libraries = tools.KUBERNETES.library_path.replace(
            str(tools.KUBERNETES.folder), TOOLS
        )
        environment = [
            "/usr/bin/env",
            "-i",
            "HOME=/tmp",
            f"PATH={path}",
            f"LD_LIBRARY_PATH={libraries}",
        ]
        return ["nsenter", "--target", self._process.pid, *namespaces, *environment]

    def _connect(self, number):
        self._link = link = f"sandbox{number}"
        self._free_addresses = (f"198.18.{number}.{host}" for host in count(3))
        self.outside_address = f"198.18.{number}.1"
        self.address = f"198.18.{number}.2"
        ip_outside(
            f"link add {link} up type veth peer name eth0 netns {self._process.pid}",
            f"address add {self.outside_address}/24 dev {link}",
        )
        inside = [
            "link set lo up",
            "link set eth0 up",
            f"address add {self.address}/24 dev eth0",
        ]
        self.run(
            "ip",
            "-batch",
            "-",
            input="\n".join([*inside, f"route add default via {self.outside_address}"]),
        )


def ip_outside(*commands):
    """Changes the tests' network namespace."""
    destinations = [
        line.split()[1]
        for line in Path("/proc/self/net/route").read_text().splitlines()
    ]
    assert "00000000" not in destinations, (
        "this network has a default route; call processes.isolate_network() first"
    )
    env = {"LD_LIBRARY_PATH": tools.KUBERNETES.library_path}
    processes.run(
        tools.KUBERNETES / "bin/ip", "-batch", "-", input="\n".join(commands), env=env
    )


def mount(source, target, kind="", flags=0, options=""):
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mount(
        source.encode(),
        target.encode(),
        kind.encode(),
        ctypes.c_ulong(flags),
        options.encode(),
    ):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), target)


def mount_folders(folders):
    """Runs as the host's root, because the sandbox's root may be unable to reach the checkout."""
    os.unshare(os.CLONE_NEWNS)
    mount("", "/", flags=MS_REC | MS_PRIVATE)
    # Opened first, because the checkout may lie below a scratch folder.
    opened = {
        inside: os.open(outside, os.O_PATH) for inside, outside in folders.items()
    }
    for folder in SCRATCH:
        mount("tmpfs", folder, "tmpfs", options=f"uid={ROOT_ID},gid={ROOT_ID},mode=755")
    for inside, descriptor in opened.items():
        os.makedirs(inside, exist_ok=True)
        mount(f"/proc/self/fd/{descriptor}", inside, flags=MS_BIND)


def run_as_init():
    mount("proc", "/proc", "proc")
    # Container runtimes need mounts to propagate.
    mount("", "/", flags=MS_REC | MS_SHARED)
    socket.sethostname(HOST_NAME)
    # The kernel then reaps the orphans.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    print("ready", flush=True)
    # Returns when the tests' process ends, even if it is killed.
    sys.stdin.read()


def main():
    mount_folders(json.loads(sys.argv[1]))
    os.unshare(NAMESPACES)
    print("unshared", flush=True)
    sys.stdin.readline()
    os.setgroups([])
    os.setgid(0)
    os.setuid(0)
    # Only children are in the new process namespace.
    if os.fork():
        os.wait()
    else:
        run_as_init()


if __name__ == "__main__":
    main()
