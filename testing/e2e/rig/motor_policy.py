"""Runs MindIE Motor's own conductor client and KV-affinity policy, in a Python that has the package `motor`.

Reads a job as JSON. Then it answers each line of its input, which is a prompt or `unregister`, with one line.
"""

import json
import sys
from types import SimpleNamespace

from motor.common.resources.instance import Endpoint, Instance, PDRole
from motor.coordinator.api_client.conductor_api_client import ConductorApiClient
from motor.coordinator.scheduler.policy.kv_cache_affinity import (
    KvCacheAffinityPolicy,
    TokenizerManager,
)


def prefill_instance(number, host, model):
    endpoints = {host: {0: Endpoint(0, host, "8000", "8001")}}
    return Instance(
        id=number,
        job_name=host,
        model_name=model,
        role=PDRole.ROLE_P,
        endpoints=endpoints,
    )


def main():
    job = json.loads(input())
    vars(ConductorApiClient.coordinator_config.prefill_kv_event_config).update(
        job["settings"]
    )
    # The prompts are token ids already.
    TokenizerManager().tokenizer = SimpleNamespace(encode=list)
    instances = [
        prefill_instance(number, host, job["model"])
        for number, host in enumerate(job["hosts"])
    ]
    ConductorApiClient.register_kv_instance(instances)
    for line in sys.stdin:
        if line.strip() == "unregister":
            ConductorApiClient.unregister_kv_instance(instances)
            print("answer null", flush=True)
            continue
        request = SimpleNamespace(req_data={"prompt": json.loads(line)})
        choice = KvCacheAffinityPolicy.select_endpoint_from_list(instances, request)
        print("answer", json.dumps(choice and choice[0].job_name), flush=True)


main()
