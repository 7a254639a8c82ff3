"""llama.cpp's server, with a tiny model that is written here."""

from pathlib import Path

from rig import processes, tools, web
from rig.engines import MODEL
from rig.processes import ports, until


class LlamaCpp:
    """Starts the server, and does not wait for it. It has a token for each byte, and answers with the letter a."""

    def __init__(self):
        port = next(ports)
        self.address = f"127.0.0.1:{port}"
        model = processes.folder() / f"{port}.gguf"
        writer = Path(__file__).with_name("write_gguf.py")
        processes.run(tools.LLAMA_CPP / "bin/python", "-P", writer, model)
        self.process = processes.start(
            f"llama-{port}",
            tools.LLAMA_CPP / "bin/llama-server",
            *("--model", model, "--alias", MODEL, "--chat-template", "chatml"),
            *("--host", "127.0.0.1", "--port", port, "--threads", 1),
        )

    def wait_until_ready(self):
        until(
            "llama.cpp is ready",
            lambda: web.send(self.address, "/health").status == 200,
            process=self.process,
        )
        return self
