# Shortcuts; `just` lists them. CI runs `just verify`'s script directly, so just itself is optional.

# Show this list.
default:
    @just --list

# The check for each change.
check *args:
    .ci/check {{ args }}

# CI's default steps; `just verify clippy` runs only this step.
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

# Measures published results again, on an idle machine: `just bench paced-ingest`. bench/results.toml has their names.
bench +names:
    python3 bench/record.py {{ names }}
    python3 bench/report.py

# Compares routing policies on simulated engines: `just routing scenarios`, or `just routing cells --traces conversation_trace.jsonl`.
routing *args:
    cargo run --release -p kvindex-routing-bench -- {{ args }} | python3 bench/report.py -
