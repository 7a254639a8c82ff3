"""LiteLLM's proxy. Needs `tools.LITELLM`."""

import sys

from rig import processes, tools, web


def start_litellm(config, env=None):
    """Returns the process of a ready proxy, with its `address`. `config` is the text of its configuration file."""
    path = processes.folder() / "litellm.yaml"
    path.write_text(config)
    port = next(processes.ports)
    proxy = processes.start(
        "litellm",
        *(sys.executable, "-c", "import litellm; litellm.run_server()"),
        *("--config", path, "--host", "127.0.0.1", "--port", port),
        env={
            "PYTHONPATH": tools.LITELLM.folder,
            "LITELLM_LOCAL_MODEL_COST_MAP": True,
            "LITELLM_DANGEROUSLY_PERMIT_WEAK_OR_UNSET_MASTER_KEY": "true",
            **(env or {}),
        },
    )
    proxy.address = f"127.0.0.1:{port}"
    processes.until(
        "LiteLLM is ready",
        lambda: web.send(proxy.address, "/health/liveliness").status == 200,
        seconds=300,
        process=proxy,
    )
    return proxy
