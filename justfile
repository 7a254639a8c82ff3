# Shortcuts; `just` lists them. CI runs `just verify`'s script directly, so just itself is optional.

# Show this list.
default:
    @just --list

# The check for each change.
check *args:
    .ci/check {{ args }}

# Everything CI checks; `just verify clippy` runs only this step.
verify *steps:
    bash .ci/run {{ steps }}

# The second tier of tests, which takes hours; `just nightly sim fuzz` runs only these parts.
nightly *parts:
    bash .ci/nightly {{ parts }}

# Format all code, and regenerate all generated files.
write:
    .ci/check --write

# All tests; a filter such as `just test sequencer` runs those that match.
test *filter:
    cargo test --workspace {{ filter }}

# Compare the scheduler with round robin, and the index with a recording of real engines.
demo *args:
    cargo kvindex demo {{ args }}

# The end-to-end tests; `just e2e -k picker` runs those that match.
e2e *args:
    testing/e2e/run {{ args }}

# Compares the embedded index with others on two traces; needs an idle machine; writes bench/index/results/.
bench-index chat agents:
    just _measure bench/index indexes cargo run --release --manifest-path bench/index/Cargo.toml --target-dir target/index -- --chat {{ chat }} --agents {{ agents }}
    python3 bench/report.py

# Measures what real nodes cost, beside Dynamo's indexer; needs an idle machine; writes bench/node/results/.
bench-node:
    cargo build --release --bin kvindex
    just _node paced-ingest ingest
    just _node json-queries json_queries
    just _node long-prompts long_prompts
    just _node node-cost cost --profile release
    python3 bench/report.py

_node name *script:
    just _measure bench/node {{ name }} env KVINDEX_BIN=target/release/kvindex testing/e2e/python -m bench.node.{{ script }}

# Compares routing policies on simulated engines: `just routing scenarios`, or `just routing cells --traces conversation_trace.jsonl`.
routing *args:
    cargo run --release -p kvindex-routing-bench -- {{ args }} | python3 bench/report.py -

# Measures all simulated tables of router/bench/routing/README.md, on the seeds that are not for tuning; needs the three traces that the page names.
bench-routing +traces:
    rm -f target/routing.cache
    just _routing routing-scenarios "{{ traces }}" scenarios --seeds report
    just _routing routing-large "{{ traces }}" scenarios --seeds 1000-1017 --engines 128
    just _routing routing-variations "{{ traces }}" variations --seeds 1000-1017
    just _routing routing-saturation "{{ traces }}" saturation
    just _routing routing-joining "{{ traces }}" joining --seeds report
    just _routing routing-faults "{{ traces }}" faults --seeds 10000-10499 --worst 5
    just _routing routing-no-events "{{ traces }}" no-events --seeds 1000-1161
    just _routing routing-events "{{ traces }}" events --seeds 1000-1003
    just _routing routing-no-node "{{ traces }}" no-node --seeds report --cells
    cargo run --release -p kvindex-routing-bench -- pulls cells --seeds 1000-1001 --only 'A L,agent-sessions-a P L,14 sessions for each engine' --cache target/routing.cache --traces {{ traces }} > target/routing-pulls.json
    cargo run --release -p kvindex-routing-bench -- pulls cells --seeds 1000-1000 --engines 64 --only 'agent-sessions-a A L,agent-sessions-a P L' --cache target/routing.cache --traces {{ traces }} > target/routing-pulls-large.json
    mv target/routing-pulls.json target/routing-pulls-large.json router/bench/routing/results/
    just _routing routing-pulls-drains "{{ traces }}" pulls drains --seeds 1000-1019
    just _routing routing-pulls-scenarios "{{ traces }}" pulls scenarios --seeds report --runs 3 --worst 10
    just _routing admission-agents "{{ traces }}" admission agents --seeds 1000-1003
    just _routing admission-scenarios "{{ traces }}" admission scenarios --seeds 1000-1071 --worst 5
    just _routing routing-capacity "{{ traces }}" capacity --engines 8,32 --seeds 1000-1002
    just _routing routing "{{ traces }}" cells --all
    python3 bench/report.py

_routing name traces *args:
    just _measure router/bench/routing {{ name }} cargo run --release -p kvindex-routing-bench -- {{ args }} --cache target/routing.cache --traces {{ traces }}

# Replaces a published result, unless the run fails.
_measure folder name +command:
    mkdir -p target
    {{ command }} > target/{{ name }}.json
    mv target/{{ name }}.json {{ folder }}/results/
