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

# Compares the index with others and three nodes with one, and measures the ingest of recorded engines; needs an idle machine; writes bench/results/.
bench *args:
    just _measure ingest cargo run --release -p kvindex-bench -- ingest
    cargo build --release --bin kvindex
    just _measure replication cargo run --release -p kvindex-bench -- replication
    just _measure indexes cargo run --release --manifest-path bench/peers/Cargo.toml --target-dir target/peers -- report {{ args }}
    just _measure fleets cargo run --release --manifest-path bench/peers/Cargo.toml --target-dir target/peers -- fleets
    python3 bench/report.py

# Measures the CPU time of real nodes by model and fleet size, and at their cap; needs an idle machine; writes bench/results/node-cost.json.
bench-node *args:
    cargo build --release --bin kvindex
    just _measure node-cost env KVINDEX_BIN=target/release/kvindex testing/e2e/python bench/node_cost.py --profile release {{ args }}
    python3 bench/report.py

# Compares routing policies on simulated engines: `just routing scenarios`, or `just routing cells --traces conversation_trace.jsonl`.
routing *args:
    cargo run --release -p kvindex-routing-bench -- {{ args }} | python3 bench/report.py -

# Measures all simulated tables of bench/results/routing.md, on the seeds that are not for tuning; needs the three traces that the page names.
bench-routing +traces:
    rm -f target/routing.cache
    just _routing routing-scenarios "{{ traces }}" scenarios --seeds report
    just _routing routing-large "{{ traces }}" scenarios --seeds 1000-1017 --engines 128
    just _routing routing-variations "{{ traces }}" variations --seeds 1000-1017
    just _routing routing-saturation "{{ traces }}" saturation
    just _routing routing-joining "{{ traces }}" joining --seeds report
    just _routing routing-faults "{{ traces }}" faults --seeds 6000-6499 --worst 5
    just _routing routing-no-events "{{ traces }}" no-events --seeds 1000-1161
    just _routing routing-no-node "{{ traces }}" no-node --seeds report --cells
    cargo run --release -p kvindex-routing-bench -- pulls cells --seeds 1000-1001 --only 'A L,agent-sessions-a P L,14 sessions for each engine' --cache target/routing.cache --traces {{ traces }} > target/routing-pulls.json
    cargo run --release -p kvindex-routing-bench -- pulls cells --seeds 1000-1000 --engines 64 --only 'agent-sessions-a A L,agent-sessions-a P L' --cache target/routing.cache --traces {{ traces }} > target/routing-pulls-large.json
    mv target/routing-pulls.json target/routing-pulls-large.json bench/results/
    just _routing routing-pulls-drains "{{ traces }}" pulls drains --seeds 1000-1019
    just _routing routing-pulls-scenarios "{{ traces }}" pulls scenarios --seeds report --runs 3 --worst 10
    just _routing admission-agents "{{ traces }}" admission agents --seeds 1000-1003
    just _routing admission-scenarios "{{ traces }}" admission scenarios --seeds 1000-1071 --worst 5
    just _routing routing "{{ traces }}" cells --all
    python3 bench/report.py

_routing name traces *args:
    just _measure {{ name }} cargo run --release -p kvindex-routing-bench -- {{ args }} --cache target/routing.cache --traces {{ traces }}

# Compares answers, latency and memory of the server with Dynamo's standalone indexer; writes bench/results/service.json.
bench-service *args:
    cargo build --release --bin kvindex
    just _measure service cargo run --release --manifest-path bench/peers/Cargo.toml --target-dir target/peers -- service --kvindex target/release/kvindex {{ args }}
    python3 bench/report.py

# Replaces a published result, unless the run fails or is a smoke test.
_measure name +command:
    mkdir -p target
    {{ command }} > target/{{ name }}.json
    case "{{ command }}" in *--smoke*) ;; *) mv target/{{ name }}.json bench/results/ ;; esac
