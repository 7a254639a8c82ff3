# Runs steps and reports all their results. Sourced by the scripts in this folder; it is no program of its own.
#
# A step is a function `step_NAME`, or `e2e-NAME` for the file testing/e2e/test_NAME.py. A step ends at its first failed
# command, and the later steps still run.

set -uo pipefail
exec </dev/null
cd "$(dirname "${BASH_SOURCE[0]}")/.." || exit
# The steps run the programs in target/, so Cargo must not build elsewhere.
export CARGO_TARGET_DIR="$PWD/target"

# The end-to-end files wait for timers and engines much of the time, so several run at once.
parallel_files="${E2E_JOBS:-2}"

# Has the file NAME.result for each step that has ended, and NAME.log if its output was recorded.
results="$(mktemp -d)"
trap 'rm -rf "$results"' EXIT

fail() {
    echo "$*" >&2
    exit 1
}

# Usage: need REMEDY COMMAND... Fails with the remedy unless the command succeeds.
need() {
    local remedy="$1"
    shift
    "$@" >/dev/null 2>&1 || fail "'$*' failed. $remedy"
}

need_compilers() {
    need "Install Rust with rustup (https://rustup.rs)." cargo --version
    need "Install a C compiler, for example Debian's package gcc." cc --version
    need "Install a C++ compiler, for example Debian's package g++; libzmq is built from source." c++ --version
}

# Installs a tool of testing/e2e/rig/tools.py into the cache, and puts it on the PATH of the current step.
use_tool() {
    local folder
    folder="$(testing/e2e/python -m rig.tools install "$1")"
    PATH="$folder/bin:$PATH"
}

# Runs a command that needs only the crates, and fails if it tries to reach another machine.
isolated() {
    cargo fetch --locked
    .ci/isolated "$@"
}

# Runs one step, and records its result and its time. Never call it in a condition: bash would then ignore `set -e`.
run_step() {
    local name="$1"
    local start=$SECONDS
    local result=ok
    printf '\n==== %s (started after %d s)\n' "$name" "$start"
    (
        set -e
        case "$name" in
        e2e-*) run_e2e_file "${name#e2e-}" ;;
        *) "step_$name" ;;
        esac
    )
    [ $? -eq 0 ] || result=FAILED
    printf '%-22s %-6s %5d s\n' "$name" "$result" $((SECONDS - start)) >"$results/$name.result"
}

# Prints the step's output at once. Records it too, except on a terminal, where Cargo would lose its progress bar.
run_step_live() (
    [ -t 1 ] || exec > >(tee "$results/$1.log") 2>&1
    run_step "$1"
)

# Prints the step's output when it has ended, so that the lines of two steps do not mix.
run_step_buffered() {
    run_step "$1" >"$results/$1.log" 2>&1
    flock "$results" cat "$results/$1.log"
}

# Runs the steps in the given order, prints the table, and exits. The end-to-end files start after all other steps.
run_steps() {
    local name
    for name in "$@"; do
        [[ "$name" == e2e-* ]] || run_step_live "$name"
    done
    # Background jobs ignore Ctrl-C. Each gets its own process group, so that the trap can end all its processes.
    set -m
    trap 'kill -TERM -- $(jobs -p | sed "s/^/-/") 2>/dev/null; wait; exit 130' INT TERM
    for name in "$@"; do
        [[ "$name" == e2e-* ]] || continue
        while [ "$(jobs -pr | wc -l)" -ge "$parallel_files" ]; do
            wait -n
        done
        run_step_buffered "$name" &
    done
    wait
    report "$@"
}

# Repeats a step's errors, because CI services often show only the end of a long log.
repeat_errors() {
    local log="$results/$1.log"
    [ -e "$log" ] || return 0
    printf '\n==== errors of %s\n' "$1"
    local pattern='panicked at|^error|^E  |^FAILED'
    { grep --text -E --max-count=5 --after-context=5 "$pattern" "$log" || tail "$log"; } | cut -c -300
}

report() {
    local name
    local failed=()
    printf '\n==== results\n%-22s %-6s %7s\n' step result time
    for name in "$@"; do
        cat "$results/$name.result"
    done
    for name in "$@"; do
        if ! grep --quiet ' ok ' "$results/$name.result"; then
            failed+=("$name")
            repeat_errors "$name"
        fi
    done
    grep --text --no-filename --no-messages '^NOT CHECKED' "$results"/*.log
    if [ "${#failed[@]}" -eq 0 ]; then
        echo "All $# steps passed in $SECONDS s."
        exit 0
    fi
    echo "${#failed[@]} of $# steps failed in $SECONDS s. To repeat them: $repeat_command ${failed[*]}"
    exit 1
}
