# The steps of .ci/check and .ci/run. Each works alone, and builds or installs what it needs.

source "$(dirname "${BASH_SOURCE[0]}")/runner.sh"
repeat_command="bash .ci/run"

# Incremental compilation takes time and gigabytes, and only speeds up later builds. A CI machine has none.
if [ "${CI:-}" = true ]; then
    export CARGO_INCREMENTAL=0
else
    export CARGO_INCREMENTAL="${CARGO_INCREMENTAL:-1}"
fi
# An end-to-end test whose tool is missing then fails. If it were skipped, its step would pass without a test.
export CI=true

# The groups together are all steps, with the cheap ones first.
lints=(format new_files released dependencies clippy rustdoc api)
rust=(build generated demo tests other_tests)
# These files start vLLM and SGLang. They take longest, so they start before the other files.
engines=(e2e-engines e2e-late_join e2e-readme)
# With these steps, a run on two slow cores takes more than 90 minutes. So they belong to `long`, but on GitHub each pull
# request runs them as another job.
slow=(tool_lints packages benchmarks e2e-kubernetes e2e-fleets e2e-stores e2e-match_router)
# The other steps here need a second build, many engines or long waits. All run if they are named, if .ci/check selects
# them, and in .ci/nightly.
long=("${slow[@]}" e2e-game_day e2e-fronts e2e-routing e2e-transfers e2e-sglang_pair e2e-bench e2e-upgrade e2e-growth
    e2e-request_log e2e-released e2e-chart_upgrade e2e-istiod e2e-envoy_ai_gateway e2e-llm_d e2e-llm_d_chart
    e2e-llm_d_simulator e2e-life_cycle e2e-models e2e-eviction_age e2e-snapshots e2e-behind go)
e2e=()
for file in testing/e2e/test_*.py; do
    name="e2e-$(basename "${file#*test_}" .py)"
    [[ " ${engines[*]} ${long[*]} " == *" $name "* ]] || e2e+=("$name")
done
default_steps=("${lints[@]}" "${rust[@]}" "${engines[@]}" "${e2e[@]}")
all_steps=("${default_steps[@]}" "${long[@]}")

# The fuzz targets, the comparison with peers and the generator of the protocol's code are outside the workspace.
manifests=(Cargo.toml testing/fuzz/Cargo.toml bench/index/Cargo.toml proto/codegen/Cargo.toml)

# Builds the programs with the features of `cargo test`, so that both share one build.
build_programs() {
    [ ! -e "$results/build-failed" ] || fail "not run, because the build has failed in an earlier step"
    if ! cargo build --workspace --locked --bins --examples; then
        touch "$results/build-failed"
        return 1
    fi
}

# Runs pytest on the programs of this build. A file that hangs fails after 40 minutes, and pytest prints where it was.
# On two slow cores with a new tool cache, test_engines.py takes up to 26 minutes.
pytest() {
    build_programs
    KVINDEX_BIN=target/debug/kvindex timeout --foreground --verbose --kill-after=1m 40m testing/e2e/run "$@"
}

# Replaces a folder by the code that is generated from the protocol files.
generate_protocol() {
    cargo build --locked --manifest-path proto/codegen/Cargo.toml --target-dir target/codegen
    rm -rf "$1"
    target/codegen/debug/kvindex-codegen "$1"
}

run_e2e_file() {
    case "$1" in
    fronts) pytest test_engines.py -m fronts ;;
    *) pytest "test_$1.py" -m "not generated and not fronts" ;;
    esac
}

step_format() {
    need "Run: rustup component add rustfmt" cargo fmt --version
    local status=0
    cargo fmt --all --check || status=1
    for manifest in "${manifests[@]:1}"; do
        cargo fmt --manifest-path "$manifest" --check || status=1
    done
    testing/e2e/python -m ruff format --check || status=1
    testing/e2e/python -m ruff check || status=1
    [ "$status" -eq 0 ] || fail "To format all files, run: .ci/check --write"
}

step_new_files() {
    testing/e2e/python .ci/new_files.py
}

# Go's checks of the plugin for llm-d. The first run compiles llm-d, which takes minutes.
step_go() {
    use_tool go
    cd integrations/llm-d
    # The settings of testing/e2e/rig/llm_d.py, so that both share Go's build cache.
    export CGO_ENABLED=0 GOFLAGS=-trimpath GOTOOLCHAIN=auto
    local unformatted
    unformatted="$(go run cmd/gofmt -l .)"
    [ -z "$unformatted" ] || fail "Run gofmt on: $unformatted"
    go vet ./...
    ../../.ci/isolated go test ./...
}

# Fails if a change breaks released data or APIs unnoticed.
step_released() {
    testing/e2e/python .ci/released.py
}

step_dependencies() {
    use_tool cargo-deny
    cargo-deny --locked check --hide-inclusion-graph bans licenses sources
}

step_clippy() {
    need "Run: rustup component add clippy" cargo clippy --version
    cargo clippy --workspace --all-targets --locked --keep-going -- -D warnings
}

# Lints the fuzz targets and the generator of the protocol's code. The targets have their own lock file and profile, so
# this checks the server and its dependencies a second time.
step_tool_lints() {
    need "Run: rustup component add clippy" cargo clippy --version
    for manifest in testing/fuzz/Cargo.toml proto/codegen/Cargo.toml; do
        # A lint links nothing, so libFuzzer is not compiled if its build script is given a path.
        CUSTOM_LIBFUZZER_PATH="$PWD/target/libfuzzer.a" \
            cargo clippy --manifest-path "$manifest" --target-dir target --all-targets --locked --keep-going -- -D warnings
    done
}

step_rustdoc() {
    # rustdoc links to another crate only if that crate's folder exists, and --no-deps documents crates in any order.
    mkdir -p target/doc/kvindex_{core,proto}
    RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked --keep-going
}

# Compares the public APIs with their listings in testing/public-api/. Passes its arguments to the script.
step_api() {
    step_rustdoc
    testing/e2e/python .ci/public_api.py "$@" target/doc
}

step_packages() {
    .ci/packages
}

step_build() {
    build_programs
}

step_generated() {
    for manifest in "${manifests[@]}"; do
        cargo update --quiet --workspace --locked --manifest-path "$manifest" ||
            fail "The lock file of $manifest is out of date. Run: .ci/check --write"
    done
    generate_protocol target/codegen/generated
    diff --recursive --brief proto/src/generated target/codegen/generated ||
        fail "proto/src/generated is out of date. Run: .ci/check --write"
    pytest -m generated --quiet --quiet
}

step_demo() {
    build_programs
    isolated target/debug/kvindex demo
}

# A smoke test. Its numbers are meaningless.
step_benchmarks() {
    build_programs
    isolated target/debug/kvindex-rejoin-bench --program target/debug/kvindex --entries 200000 --rounds 1 |
        testing/e2e/python bench/report.py -
    # This one installs its tools, and then makes its own namespace.
    testing/e2e/python -m bench.node.cost --profile dev --smoke | testing/e2e/python bench/report.py -
}

# The README's test command, which covers the product's crates.
step_tests() {
    isolated cargo test --locked --no-fail-fast
    .ci/shared_builds
}

# The tests of all other crates: benchmarks, simulators and test kits. `cargo test --package` would select fewer features
# and build again, whereas nextest filters the build of the whole workspace.
step_other_tests() {
    use_tool nextest
    local products
    products="$(cargo tree --locked --depth 0 --prefix none | sed -n 's/^\([^ ]*\) .*/package(=\1)/p' | paste -sd '|')"
    isolated cargo nextest run --workspace --locked --no-fail-fast --filterset "not ($products)"
}

# Formats all code and regenerates all generated files.
step_write() {
    cargo fmt --all
    for manifest in "${manifests[@]}"; do
        cargo update --quiet --workspace --manifest-path "$manifest"
    done
    for manifest in "${manifests[@]:1}"; do
        cargo fmt --manifest-path "$manifest"
    done
    generate_protocol proto/src/generated
    testing/e2e/python -m ruff check --quiet --fix-only
    testing/e2e/python -m ruff format --quiet
    pytest -m generated --quiet --quiet --write
    KVINDEX_WRITE_RECORDED=1 cargo test --locked --quiet --test it recorded_engines
    step_api --write
}
