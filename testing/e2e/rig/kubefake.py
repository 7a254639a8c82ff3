"""The project's simulated Kubernetes API server, for tests that need pods at addresses of their choice."""

import json
import os

from rig import KVINDEX, processes, web
from rig.processes import ports, until

KUBEFAKE = os.environ.get("KUBEFAKE_BIN", KVINDEX.with_name("kubefake"))


class Kubefake:
    """Serves these objects. Clients find it through the file `kubeconfig`."""

    def __init__(self, objects):
        port = next(ports)
        self.address = f"127.0.0.1:{port}"
        self.kubeconfig = processes.folder() / f"{port}.kubeconfig"
        manifest = processes.folder() / f"{port}.json"
        manifest.write_text(json.dumps({"kind": "List", "items": objects}))
        flags = [
            "--manifest",
            manifest,
            "--kubeconfig",
            self.kubeconfig,
            "--listen",
            self.address,
        ]
        process = processes.start(f"kubefake-{port}", KUBEFAKE, *flags)
        until("the kubeconfig is written", self.kubeconfig.read_text, process=process)

    def delete(self, path):
        web.call(self.address, path, method="DELETE")
