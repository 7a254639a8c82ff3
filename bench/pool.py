"""Measures InferNex's hit-rate call against POST /v1/match, and the time that a real Mooncake pool adds. Needs 2 GB.

cargo build --release && KVINDEX_BIN=target/release/kvindex testing/e2e/python bench/pool.py
"""

import http.client
import json
import signal
import time
from statistics import median

from report import print_results

from rig import processes, tools
from rig.pool import (
    Master,
    StoreClient,
    ascend_keys,
    node_with_pools,
    pool_config,
    vllm_hashes,
    vllm_keys,
)

TOKENS = 32_000
PROMPTS = 40
KEYS = 1_000_000
PODS = [f"10.0.0.{i}" for i in range(1, 101)]
prompts = [list(range(10_000 + i, 10_000 + i + TOKENS)) for i in range(2 * PROMPTS)]
stored = prompts[:PROMPTS]
absent = prompts[PROMPTS:]


def fleet(pools=""):
    node = node_with_pools("compat.dialects = 'infernex'" + pools)
    for i, pod in enumerate(PODS):
        node.add_worker(
            pod, "m", stored[i % PROMPTS][: 256 * (i + 1)], 128, address=f"{pod}:8000"
        )
    return node


def timed(node, path, body):
    """Returns the milliseconds of a call on an open connection, and the answer."""
    connection = http.client.HTTPConnection(node.address)
    body = json.dumps(body, separators=(",", ":")).encode()
    connection.request("GET", "/healthz")
    connection.getresponse().read()
    began = time.perf_counter()
    connection.request("POST", path, body)
    answer = connection.getresponse().read()
    return (time.perf_counter() - began) * 1000, json.loads(answer)


def hit_rate(node, tokens):
    """Returns milliseconds and l3_hit_ratio."""
    ms, answer = timed(
        node,
        "/kv-cache/hit-rate",
        {
            "server_ip": PODS,
            "body": {"token_ids": tokens, "cache_salt": "", "block_size": 128},
        },
    )
    return ms, answer["server_score_list"][0]["l3_hit_ratio"]


def match(node, tokens):
    ms, answer = timed(
        node,
        "/v1/match",
        {"prompt": {"model": "m", "token_ids": tokens}, "candidates": PODS},
    )
    assert len(answer["workers"]) == len(PODS)
    return ms


def main():
    plain = fleet()
    ours, native = map(
        median,
        zip(
            *[
                (hit_rate(plain, tokens)[0], match(plain, tokens))
                for tokens in stored * 10
            ],
            strict=True,
        ),
    )
    without_pool = [
        {"hit-rate call, ms": ours, "/v1/match, ms": native, "ratio": ours / native}
    ]

    master = Master()
    client = StoreClient(master, "127.0.0.7")
    _ = StoreClient(master, "127.0.0.8")
    forms = {
        "vllm": ("Llama-3.1-8B", vllm_keys),
        "vllm-ascend": ("Qwen3-8B", ascend_keys),
    }
    cases = [
        ("vllm-ascend", 128, 1),
        ("vllm-ascend", 128, 2),
        ("vllm-ascend", 128, 4),
        ("vllm-ascend", 128, 8),
        ("vllm", 16, 1),
    ]
    for form, size, tp in cases:
        for tokens in stored:
            client.store(forms[form][1](vllm_hashes(tokens, size), tp))
    while (count := int(master.metric("key_count"))) < KEYS:
        client.store(vllm_keys(f"{count + i:064x}" for i in range(2000)))

    nodes = []
    lookups = []
    failures = []
    for form, size, tp in cases:
        nodes.append(
            node := fleet(
                pool_config(
                    master,
                    "m",
                    f'form = "{form}", model = "{forms[form][0]}", tp = {tp}',
                    block_size=size,
                    timeout="20ms",
                )
            )
        )
        rows = [
            [
                hit_rate(plain, hit),
                hit_rate(node, hit),
                hit_rate(node, hit),
                hit_rate(node, miss),
            ]
            for hit, miss in zip(stored, absent, strict=True)
        ]
        added = {
            column: median(row[i][0] - row[0][0] for row in rows)
            for i, column in enumerate(
                [
                    "whole prompt in the pool, ms",
                    "the same again, ms",
                    "not in the pool, ms",
                ],
                1,
            )
        }
        timed_out = sum(row[1][1] != 1 for row in rows)
        lookups.append(
            {
                "key form": form,
                "block size": size,
                "tp": tp,
                **added,
                "timed out": timed_out,
            }
        )

    for what, sign, node in [
        ("frozen", signal.SIGSTOP, nodes[0]),
        ("killed", signal.SIGKILL, nodes[1]),
    ]:
        time.sleep(3)
        master.process.send_signal(sign)
        times = [hit_rate(node, tokens)[0] for tokens in stored]
        master.process.send_signal(signal.SIGCONT)
        failures.append(
            {"master": what, "median, ms": median(times), "longest, ms": max(times)}
        )

    conditions = {
        "tokens": TOKENS,
        "candidates": len(PODS),
        "keys in the pool": count,
        "prompts": PROMPTS,
    }
    print_results(
        conditions,
        {"without a pool": without_pool, "lookups": lookups, "failures": failures},
    )


tools.MOONCAKE.install()
processes.isolate_network()
with processes.scope("bench-pool"):
    main()
