"""The API's definitions: the protocol files against buf's rules and their baseline, and a node against its OpenAPI.

Runs buf and Schemathesis.
"""

import json
import sys

import pytest

from rig import ROOT, processes, reference, tools

PROTO = ROOT / "proto"
# The protocol that clients rely on. `--write` adds to it, and refuses a breaking change.
BASELINE = PROTO / "baseline.binpb"


def buf(*words, **options):
    return processes.run(
        tools.BUF / "bin/buf",
        *words,
        env={"BUF_CACHE_DIR": processes.folder()},
        **options,
    )


@pytest.mark.needs(tools.BUF)
def test_protocol_passes_lint():
    buf("lint", PROTO)


@pytest.mark.needs(tools.BUF)
def test_protocol_breaks_no_client(write):
    buf("breaking", PROTO, "--against", BASELINE)
    if write:
        buf("build", PROTO, "--exclude-source-info", "--output", BASELINE)


@pytest.mark.needs(tools.BUF)
def test_a_tool_calls_a_node_by_reflection(node):
    node.add_worker("engine-0", "m", list(range(16)))
    call = ["curl", "--protocol", "grpc", "--http2-prior-knowledge"]
    assert (
        "engine-0"
        in buf(
            *call, f"http://{node.address}/kvindex.v1.QueryService/ListWorkers"
        ).stdout
    )
    assert (
        '"SERVING"'
        in buf(*call, f"http://{node.address}/grpc.health.v1.Health/Check").stdout
    )


def shortened(response, example):
    """Returns a response with only the fields that the example shows."""
    if isinstance(example, dict):
        return {name: shortened(response[name], example[name]) for name in example}
    if isinstance(example, list):
        return [shortened(*pair) for pair in zip(response, example, strict=True)]
    return response


def test_examples_of_the_openapi_document_get_their_responses(node):
    paths = node.call("/openapi.json")["paths"]
    setup = ["/v1/workers", "/v1/publish"]
    for path in dict.fromkeys([*setup, *reference.MAIN_CALLS]):
        request, response = reference.example(paths[path]["post"])
        assert shortened(node.call(path, request), response) == response, path


def test_openapi_document_marks_required_fields(node):
    schemas = node.call("/openapi.json")["components"]["schemas"]
    assert schemas["MatchRequest"]["required"] == ["prompt"]
    assert schemas["Prompt"]["required"] == ["model"]
    assert "client_id" in schemas["PollDecisionsRequest"]["required"]


# How the node refuses a missing field, where that is not by one of the usual statuses.
SCHEMATHESIS_CONFIG = """
# Each query of a batch gets its own error in the body.
[[operations]]
include-path = "/v1/match_batch"
checks.negative_data_rejection.expected-statuses = [200, 400, 405, 415]

# A missing node id reads as 0, which is no voter.
[[operations]]
include-path = "/v1/cluster/transfer_leadership"
checks.negative_data_rejection.expected-statuses = [400, 405, 412, 415]
"""


@pytest.mark.needs(tools.SCHEMATHESIS)
def test_node_follows_its_openapi_document(node, folder):
    (folder / "schemathesis.toml").write_text(SCHEMATHESIS_CONFIG)
    node.add_worker("engine-0", "m", list(range(16)))
    flags = [
        *(
            "--phases",
            "coverage,fuzzing",
            "--max-examples",
            10,
            "--generation-deterministic",
        ),
        # Neither the node nor the generator may fail because the machine is busy.
        *(
            "--header",
            "grpc-timeout: 60S",
            "--request-timeout",
            60,
            "--suppress-health-check",
            "all",
        ),
        # Its response never ends.
        *("--exclude-path", "/v1/watch"),
        # The schemas have types. Rules on values, between fields and on the node's state refuse more, with 400 or 412.
        *("--exclude-checks", "positive_data_acceptance"),
    ]
    program = [
        sys.executable,
        tools.SCHEMATHESIS / "bin/schemathesis",
        "run",
        f"http://{node.address}/openapi.json",
    ]
    processes.run(
        *program, *flags, env={"PYTHONPATH": tools.SCHEMATHESIS.folder}, cwd=folder
    )


@pytest.mark.needs(tools.BUF, tools.PROTOC_GEN_GO)
def test_the_go_messages_are_generated_from_the_protocol(folder, assert_current):
    """The plugin for llm-d needs only the messages of `Match`."""
    generator = {
        "local": str(tools.PROTOC_GEN_GO / "protoc-gen-go"),
        "out": str(folder),
        "opt": "paths=source_relative",
    }
    template = json.dumps({"version": "v2", "plugins": [generator]})
    source = "kvindex/v1/match.proto"
    buf("generate", "--template", template, "--path", source, cwd=PROTO)
    assert_current(
        ROOT / "integrations/llm-d/internal/kvindexv1/match.pb.go",
        (folder / "kvindex/v1/match.pb.go").read_text(),
    )
