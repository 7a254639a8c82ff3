"""Real engines as the pods of a simulated Kubernetes API server."""

from rig.gateway import PATIENT, Router
from rig.kubefake import Kubefake
from rig.node import Node
from rig.processes import until


def engine_pod(engine, role, claim="models", weights=None):
    """Returns a pod with the engine's command line, whose model is on the volume `claim`."""
    if engine.kind == "vllm":
        command = ["vllm", *engine.arguments[1:]]
    else:
        command = ["python3", *engine.arguments]
    container = {
        "name": "engine",
        "command": command,
        "ports": [{"name": "http", "containerPort": engine.port}],
        "volumeMounts": [
            {"name": "models", "mountPath": str(engine.model_files / "files")}
        ],
    }
    volume = {"name": "models", "persistentVolumeClaim": {"claimName": claim}}
    labels = {"app": "engine", "llm-d.ai/role": role}
    if weights:
        labels["kvindex.io/weights"] = weights
    return {
        "kind": "Pod",
        "metadata": {"name": engine.worker_id, "labels": labels},
        "spec": {"containers": [container], "volumes": [volume]},
        "status": {"podIP": engine.host},
    }


class DiscoveredFleet:
    """A node that discovers these pods, and a router. Returns when both know the engines' weights."""

    def __init__(self, pods):
        flags = (
            "--discovery-source",
            "kubernetes",
            "--discovery-pod-selector",
            "app=engine",
        )
        self.node = Node(*flags, env={"KUBECONFIG": Kubefake(pods).kubeconfig})

        def count_described():
            transfers = [worker["transfer"] or {} for worker in self.node.workers()]
            return sum(
                "engine_version" in transfer.get("identity", {})
                for transfer in transfers
            )

        until("the node has asked all engines", lambda: count_described() == len(pods))
        self.router = Router(self.node, *PATIENT)
        self.router.wait("available_endpoints", len(pods))

    def worker(self, engine):
        workers = self.node.workers()
        (worker,) = (
            worker for worker in workers if worker["address"] == engine.address
        )
        return worker

    def problems(self, engine):
        return " ".join(
            problem["message"] for problem in self.worker(engine)["problems"]
        )

    def drain(self, engine):
        available = self.router.metric("available_endpoints")
        self.node.command("drain", self.worker(engine)["worker_id"])
        self.router.wait("available_endpoints", available - 1)
