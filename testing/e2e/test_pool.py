"""Pools with a real Mooncake master and real store clients, and InferNex's routing from end to end.

Answers equal a store client's, also after faults.
"""

import gzip
import json
import os
import re
import signal
import time
from itertools import takewhile

import pytest

from rig import KVINDEX, ROOT, chart, processes, tools
from rig.kubefake import Kubefake
from rig.node import Node
from rig.pool import (
    Master,
    StoreClient,
    ascend_keys,
    node_with_pools,
    pool_config,
    sglang_keys,
    vllm_hashes,
    vllm_keys,
)
from rig.processes import ports, until

pytestmark = pytest.mark.needs(tools.MOONCAKE)

VLLM = 'form = "vllm", model = "Llama-3.1-8B", tp = 2'
# Time for which a node reuses the master's answers.
CACHE_SECONDS = 1.05


def prompt(first, blocks):
    return list(range(first, first + blocks * 16))


def match(node, model, tokens, **fields):
    return node.call(
        "/v1/match",
        {"prompt": {"model": model, "token_ids": tokens, **fields}, "pool": True},
    )


def hit_rates(node, pods, tokens):
    """Makes hermes-router's call. Returns L1 and L3 by pod."""
    body = {"token_ids": tokens, "cache_salt": "", "block_size": 128}
    answer = node.call("/kv-cache/hit-rate", {"server_ip": pods, "body": body})
    assert answer["status"] == 0
    return {
        pod["server_ip"]: (pod["l1_hit_ratio"], pod["l3_hit_ratio"])
        for pod in answer["server_score_list"]
    }


def stored_tokens(client, blocks):
    """Returns the prefix that a store client finds. This takes leases."""
    return 16 * len(
        list(takewhile(lambda keys: set(client.batch_is_exist(keys)) == {1}, blocks))
    )


def test_after_each_change_of_the_store_the_node_finds_what_a_client_finds():
    master = Master(client_ttl_s=5)
    client = StoreClient(master, "127.0.0.7")
    node = node_with_pools(pool_config(master, "m", VLLM))
    prompts = [prompt(1000, 700), prompt(2000, 40), prompt(3000, 40)]
    blocks = [vllm_keys(vllm_hashes(tokens), tp=2) for tokens in prompts]
    hash_from_vllm = "9d9c413731095d0ee811a14814414907cafccd751ce2052f659e8e1f547aeb68"
    assert blocks[0][0][0].endswith(f"@{hash_from_vllm}")

    def compare(state="live"):
        time.sleep(CACHE_SECONDS)
        pools = [match(node, "m", tokens)["pool"] for tokens in prompts]
        found = [pool["matched_tokens"] for pool in pools]
        assert {pool["state"] for pool in pools} == {state}
        assert found == [stored_tokens(client, keys) for keys in blocks]
        return found

    compare("unproven")
    client.store(blocks[0] + blocks[1] + blocks[2])
    assert compare() == [11200, 640, 640]

    for key in [blocks[0][300][1], *blocks[1][5], blocks[2][-2][0]]:
        until("the lease has ended", lambda: client.remove(key) == 0)
    assert compare() == [4800, 80, 608]

    time.sleep(CACHE_SECONDS)
    for i in range(1500):
        client.put(f"filler-{i}", bytes(128 << 10))
    assert master.metric("evicted_key_count") > 0
    assert compare() != [4800, 80, 608]

    client.remove_all(True)
    client.store(blocks[0][:100] + blocks[1])
    other = StoreClient(master, "127.0.0.8")
    other.store(blocks[0][100:] + blocks[2])
    on_two_hosts = compare()
    keys = master.metric("key_count")
    processes.kill(other.process)
    until("the master drops the segment", lambda: master.metric("key_count") < keys)
    assert compare() != on_two_hosts

    processes.kill(master.process)
    master.start()
    time.sleep(CACHE_SECONDS)
    until(
        "the node has found the master",
        lambda: match(node, "m", prompts[1])["pool"]["state"] == "live",
    )
    client = StoreClient(master, "127.0.0.9")
    assert compare() == [0, 0, 0]


def test_a_frozen_or_killed_master_makes_only_the_pool_unknown():
    master = Master()
    tokens = prompt(2000, 40)
    node = node_with_pools(
        "compat.dialects = 'infernex'" + pool_config(master, "m", VLLM, timeout="20ms")
    )
    node.add_worker("w", "m", tokens[:128], address="127.0.0.7:8000")

    def assert_unknown(reasons):
        answer = match(node, "m", tokens)
        assert re.search(reasons, answer["pool"]["reason"])
        assert (answer["pool"]["state"], answer["pool"]["matched_tokens"]) == (
            "unknown",
            None,
        )
        assert answer["workers"][0]["matched_tokens"] == 128
        assert hit_rates(node, ["127.0.0.7"], tokens) == {"127.0.0.7": (0.2, 0)}

    master.process.send_signal(signal.SIGSTOP)
    os.waitpid(master.process.pid, os.WUNTRACED)
    assert_unknown("did not finish within 14ms|no response within 1 s")
    processes.kill(master.process)
    assert_unknown("master 127.0.0.1")
    assert node.metric('pool_lookups_total{pool="m",state="unknown"}') == 4
    until(
        "doctor shows the failed health check",
        lambda: (
            "pool m is unknown"
            in node.command("doctor", "--config", node.config, check=False).stdout
        ),
    )


TOKENS = prompt(1000, 40)


@pytest.mark.parametrize(
    ("engine", "config", "blocks", "expected"),
    [
        ("vllm", [VLLM], vllm_keys(vllm_hashes(TOKENS), tp=2), [48, 48, 80, None]),
        (
            "sglang",
            ['form = "sglang", model = "org-M"', "sglang"],
            sglang_keys(TOKENS),
            [48, 48, 480, 480],
        ),
    ],
    ids=["vllm", "sglang"],
)
def test_workers_reach_the_pool_as_their_engines_do(engine, config, blocks, expected):
    master = Master()
    node = node_with_pools(
        pool_config(master, "m", *config)
        + ('roles = ["aggregate"]' if engine == "vllm" else "")
    )
    # The pool lacks tokens 48 to 63.
    StoreClient(master, "127.0.0.7").store(blocks[:3] + blocks[4:30])
    node.add_worker("1", "m", TOKENS, medium="EXTERNAL", engine=engine)
    node.add_worker("2", "m", TOKENS[:16], engine=engine)
    node.add_worker("3", "m", TOKENS[:80], engine=engine)
    node.add_worker("4", "m", TOKENS[:64], engine=engine, role="decode")
    answer = match(node, "m", TOKENS)
    workers = sorted(answer["workers"], key=lambda worker: worker["worker_id"])
    assert [worker["with_pool_tokens"] for worker in workers] == expected
    assert answer["pool"]["hosts"] == {"127.0.0.7": 48}
    for command in ["match", "explain"]:
        text = node.command(command, "--model", "m", "--tokens", TOKENS).stdout
        assert "pool m holds 48 tokens" in text
        assert engine == "vllm" or "(480 tokens with" in text
    salted = match(node, "m", TOKENS, cache_salt="s")["pool"]
    assert (
        salted["matched_tokens"] == 0
        if engine == "vllm"
        else salted["state"] == "unknown"
    )
    assert match(node, "m", TOKENS, tenant="other")["pool"] is None
    scheduled = node.call(
        "/v1/schedule", {"prompt": {"model": "m", "token_ids": TOKENS}, "fallbacks": 3}
    )
    cached = {
        it["worker_id"]: it["cached_tokens"]
        for it in [scheduled["plan"][0]["engine"], *scheduled["fallbacks"]]
    }
    assert [cached[worker] for worker in "123"] == expected[:3]


def test_keys_that_cannot_be_computed_are_unknown():
    node = node_with_pools(pool_config(Master(), "m", VLLM))
    assert (
        match(node, "m", [], sequence_hashes=[1], block_size=16)["pool"]["state"]
        == "unknown"
    )
    assert match(node, "m", TOKENS, lora_name="a")["pool"]["state"] == "unknown"


def test_lookups_escape_keys_are_cached_and_take_no_lease():
    master = Master(lease_ms=600_000)
    client = StoreClient(master, "127.0.0.7")
    odd = pool_config(master, "odd", 'templates = ["a b+é&%/{hash}"]')
    node = node_with_pools(pool_config(master, "vllm", VLLM) + odd)
    blocks = vllm_keys(vllm_hashes(TOKENS[:48]), tp=2)
    client.store(blocks + [[f"a b+é&%/{it}"] for it in vllm_hashes(TOKENS)])

    asked = [("odd", True), ("odd", False), ("none", True), ("vllm", True)]
    batch = [
        {"prompt": {"model": model, "token_ids": TOKENS}, "pool": pool}
        for model, pool in asked
    ]
    pools = [
        result["response"]["pool"]
        for result in node.call("/v1/match_batch", {"requests": batch})["results"]
    ]
    assert [pool and pool["matched_tokens"] for pool in pools] == [640, None, None, 48]

    def keys_sent():
        match(node, "odd", TOKENS)
        return node.metric('pool_keys_total{pool="odd"}')

    until(
        "a repeated query is answered from the cache",
        lambda: keys_sent() == keys_sent() > 0,
    )
    client.is_exist(blocks[0][0])
    client.remove_all()
    assert master.metric("key_count") == 1, (
        "only the key that a store client has read has a lease"
    )


def test_pool_check_names_the_settings_that_differ(folder):
    master = Master()
    client = StoreClient(master, "127.0.0.7")
    (folder / "pool.toml").write_text(pool_config(master, "m", VLLM))

    def pool_check(first_token, *flags):
        words = [
            "pool",
            "check",
            "--config",
            folder / "pool.toml",
            "--tokens",
            prompt(first_token, 8),
            *flags,
        ]
        return processes.run(KVINDEX, *words, check=False)

    sglang_mla = {
        "hash_profile.algorithm": "sglang",
        "keys.form": "sglang-mla",
        "keys.model": "org-M",
        "keys.tp": 1,
    }
    template = {
        "keys.form": None,
        "keys.model": None,
        "keys.tp": 1,
        "keys.templates": ["Q@dcp:0@{hash}"],
    }
    cases = [
        (
            lambda tokens: (
                vllm_keys(vllm_hashes(tokens), 2) + ascend_keys(vllm_hashes(tokens))
            ),
            {},
        ),
        (lambda tokens: vllm_keys(vllm_hashes(tokens), 4), {"keys.tp": 4}),
        (
            lambda tokens: vllm_keys(vllm_hashes(tokens, 128, "0"), 2),
            {"block_size": 128, "hash_profile.hash_seed": "0"},
        ),
        (
            lambda tokens: ascend_keys(vllm_hashes(tokens), 2),
            {"keys.form": "vllm-ascend", "keys.model": "Qwen3-8B"},
        ),
        (lambda tokens: sglang_keys(tokens, ["_k"]), sglang_mla),
        (lambda tokens: [[f"Q@dcp:0@{it}"] for it in vllm_hashes(tokens)], template),
    ]
    for first_token, (keys, expected) in enumerate(cases):
        client.store(keys(prompt(first_token, 8)))
        done = pool_check(first_token, "--output", "json")
        assert done.returncode == bool(expected)
        assert {
            it["setting"]: it["actual"] for it in json.loads(done.stdout)["differences"]
        } == expected
    for done, expected in [
        (pool_check(1), "keys.tp is 2, must be 4"),
        (pool_check(99), "No key has"),
        (pool_check(2, "--max-keys", 1), "was not searched"),
    ]:
        assert done.returncode == 1 and expected in done.stdout + done.stderr


def test_master_is_found_by_the_label_of_infernexs_chart():
    master = Master()
    labels = {"openfuyao.com/kvmanager": "mooncake"}
    http_port = int(master.address.split(":")[1])
    named = [
        {"name": "rpc", "containerPort": master.rpc_port},
        {"name": "http", "containerPort": http_port},
    ]
    pod = {
        "kind": "Pod",
        "metadata": {"name": "mooncake-master", "labels": labels},
        "spec": {"containers": [{"name": "mooncake-master", "ports": named}]},
        "status": {"podIP": "127.0.0.1"},
    }
    config = re.sub(r"masters = .*", "", pool_config(master, "m", VLLM))
    StoreClient(master, "127.0.0.7").store(vllm_keys(vllm_hashes(TOKENS), tp=2))
    flags = "--discovery-source", "kubernetes", "--discovery-pod-selector", "app=vllm"
    node = node_with_pools(
        config, *flags, env={"KUBECONFIG": Kubefake([pod]).kubeconfig}
    )
    assert match(node, "m", TOKENS)["pool"]["matched_tokens"] == len(TOKENS)

    node = Node(*flags, config=config, env={"KUBECONFIG": Kubefake([]).kubeconfig})
    until(
        "the node names the label",
        lambda: (
            "openfuyao.com/kvmanager=mooncake"
            in node.call("/v1/workers")["pools"][0]["reason"]
        ),
    )


RECORDING = ROOT / "crates/emulator/cases/bytes-cbor"
POOL_HOST = "127.0.0.12"


def infernex_config(master, l3):
    """Returns the chart's configuration for InferNex, after checking that its Service leads to the node's port."""
    none_hash = re.search(
        rb'"none_hash":"(\w+)"', gzip.open(f"{RECORDING}.kvrec.gz").read()
    )[1].decode()
    pool = {
        "id": "mooncake",
        "model": "qwen",
        "masters": [master.address],
        "block_size": 16,
        "timeout": "10s",
    }
    pool["keys"] = {"form": "vllm-ascend", "model": "Qwen3-8B"}
    pool["hash_profile"] = {"algorithm": "sha256_cbor", "none_hash": none_hash}
    values = {
        "pools": [pool],
        "config": {"compat": {"infernex_l3": l3}},
        "replicaCount": 1,
    }
    values["cluster"] = {"enabled": False}
    objects = chart.objects(
        chart.template(
            "--values", chart.CHART / "examples/infernex.yaml", values=values
        ).stdout
    )
    (service_port,) = (
        it
        for it in objects["Service", "cache-indexer-service"]["spec"]["ports"]
        if it["port"] == 8080
    )
    container = objects["StatefulSet", "kvindex"]["spec"]["template"]["spec"][
        "containers"
    ][0]
    (port,) = (
        it["containerPort"]
        for it in container["ports"]
        if it["name"] == service_port["targetPort"]
    )
    config = objects["ConfigMap", "kvindex"]["data"]["kvindex.toml"]
    assert f'listen = "[::]:{port}"' in config
    return config


def infernex_pod(ip, role, engine, event_port, replay_port):
    labels = {"engine": "vllm", "model": "qwen", "pdRole": role, "pdGroupID": "g"}
    named_ports = {"zmq-pub": event_port + engine, "zmq-replay": replay_port + engine}
    container = {
        "name": "vllm",
        "ports": [
            {"name": name, "containerPort": it} for name, it in named_ports.items()
        ],
    }
    return {
        "kind": "Pod",
        "metadata": {
            "name": f"{role}-{engine}",
            "labels": {f"openfuyao.com/{key}": it for key, it in labels.items()},
        },
        "spec": {"containers": [container]},
        "status": {"podIP": ip},
    }


@pytest.mark.needs(tools.HELM)
@pytest.mark.parametrize(
    ("l3", "roles"),
    [("segment", ["aggregate"]), ("pool", ["prefill", "decode"])],
    ids=["one", "pair"],
)
def test_hermes_routers_scores_equal_the_engines_and_the_stores_answers(
    l3, roles, folder
):
    """A node with the chart's InferNex values discovers two recorded engines. The pool's keys have their hashes."""
    truth = json.loads(gzip.open(f"{RECORDING}.truth.jsonl.gz").readlines()[-1])
    queries = [
        it
        for it in truth["queries"]
        if len(it["tokens"]) >= 128 and not it.keys() & {"salt", "lora", "mm"}
    ]
    event_port, _, replay_port, _ = (next(ports) for _ in range(4))
    sockets = ["--host", "0.0.0.0", "--port", event_port, "--replay-port", replay_port]
    processes.start(
        "engines",
        KVINDEX,
        "replay",
        RECORDING,
        *sockets,
        "--wait",
        0,
        "--linger",
        "600s",
    )
    master = Master()
    client = StoreClient(master, POOL_HOST)
    for query in queries[::2]:
        client.store(ascend_keys(query["block_hashes"]))
    # Role and recorded engine by address.
    pods = {
        f"127.0.0.{11 + 2 * i + engine}": (role, engine)
        for i, role in enumerate(roles)
        for engine in (0, 1)
    }
    api = Kubefake(
        [infernex_pod(ip, *pod, event_port, replay_port) for ip, pod in pods.items()]
    )
    env = {"KUBECONFIG": api.kubeconfig}
    node = node_with_pools(
        infernex_config(master, l3), "--data-dir", folder / "data", env=env
    )
    last_batches = {
        f"{role}-{engine}": truth["next_seq"][engine] - 1
        for role, engine in pods.values()
    }
    until(
        "all events are applied",
        lambda: (
            {
                it["pod"]["name"]: it["streams"][0]["trust"]["applied_seq"]
                for it in node.workers()
            }
            == last_batches
        ),
    )

    chosen = set()
    for query in queries:
        blocks = len(query["tokens"]) // 128
        in_pool = (
            stored_tokens(client, ascend_keys(query["block_hashes"])) // 128 / blocks
        )
        rates = hit_rates(node, list(pods), query["tokens"])
        for ip, (_, engine) in pods.items():
            on_device = query["engines"][engine]["raw_hit_tokens"] // 128 / blocks
            assert rates[ip] == (
                on_device,
                in_pool if l3 == "pool" or ip == POOL_HOST else 0,
            )
        scores = {
            ip: 0.7 * device + 0.3 * shared
            for ip, (device, shared) in rates.items()
            if pods[ip][0] != "decode"
        }
        if len(set(scores.values())) > 1:
            chosen.add(max(scores, key=scores.get))
    assert len(chosen) == 2, "each engine is the best for some prompt"
