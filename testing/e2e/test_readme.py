"""Runs the commands of the README's "Connect your engines" word for word, against real vLLM."""

import fcntl
import json
import os
import re
import socket
import struct
from pathlib import Path

import pytest

from rig import KVINDEX, processes, tools, web
from rig.engines import CHAT, VLLM_ENV
from rig.processes import until
from rig.requests import message, text

README = Path(__file__).parents[2] / "README.md"
MODEL = "Qwen/Qwen3-8B"
HOST = "10.0.0.7"


def add_loopback_address(address):
    set_interface_address = 0x8916  # SIOCSIFADDR
    with socket.socket() as any_socket:
        request = struct.pack(
            "16sH2x4s16x", b"lo:readme", socket.AF_INET, socket.inet_aton(address)
        )
        fcntl.ioctl(any_socket, set_interface_address, request)


@pytest.mark.needs(tools.VLLM, tools.MODEL_FILES)
def test_connect_your_engines(own_network, folder):
    section = README.read_text().split("## Connect your engines")[1].split("\n## ")[0]
    serve, commands = re.findall(r"```sh\n(.*?)```", section, re.S)
    assert "`kvindex serve`" in section

    # The reader's machine: both programs on the PATH, the engine's address, and a small model under the README's name.
    (folder / "kvindex").symlink_to(KVINDEX)
    (folder / "vllm").write_text(
        f'#!/bin/sh\nexec {tools.VLLM / "bin/python"} {tools.VLLM / "bin/vllm"} "$@"\n'
    )
    (folder / "vllm").chmod(0o755)
    (folder / MODEL).parent.mkdir()
    (folder / MODEL).symlink_to(tools.MODEL_FILES / "files")
    add_loopback_address(HOST)
    env = VLLM_ENV | {
        "PATH": f"{folder}:{os.environ['PATH']}",
        "HF_HUB_OFFLINE": 1,
        "HOME": tools.VLLM / "home",
    }

    engine = processes.start("vllm", "sh", "-c", serve, env=env)
    node = processes.start("node", "sh", "-c", "kvindex serve", env=env)
    until(
        "the node is ready", lambda: web.call("127.0.0.1:9590", "/readyz"), process=node
    )
    until(
        "vLLM is ready",
        lambda: web.send(f"{HOST}:8000", "/health").status == 200,
        seconds=900,
        process=engine,
    )
    chat = {
        "model": MODEL,
        "messages": [message("user", text("readme", 200))],
        "max_tokens": 1,
    }
    (folder / "chat.json").write_text(json.dumps(chat))
    prompt_tokens = json.loads(web.call(f"{HOST}:8000", CHAT, chat))["usage"][
        "prompt_tokens"
    ]

    def run(command):
        return processes.run("sh", "-c", command, env=env, cwd=folder).stdout

    register, match, doctor = commands.splitlines()
    assert run(register) == f"{HOST}:8000: created\n"
    until("the node has replayed the events", lambda: " live" in run("kvindex workers"))
    until(
        "doctor names the flag that the README omits",
        lambda: "--enable-scale-out" in run(doctor),
    )
    block_size = json.loads(run("kvindex workers --output json"))["workers"][0][
        "served"
    ]["block_size"]
    cached = prompt_tokens // block_size * block_size
    assert cached and re.search(rf"{HOST}:8000 +0 +{HOST}:8000 +{cached} ", run(match))
