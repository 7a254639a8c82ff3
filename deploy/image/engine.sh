# Sourced by the scripts that test the image. Provides a Docker engine, and starts one if none is running.

work="$(mktemp -d)"
engine=""

skip() {
    echo "SKIPPED: $1; the image was NOT tested."
    exit 0
}

# need_engine private: always starts a separate engine, so that its networks do not affect those of the host.
need_engine() {
    command -v docker >/dev/null || skip "docker is not installed"
    if [ "${1:-}" != private ] && docker info >/dev/null 2>&1; then
        return
    fi
    if ! command -v dockerd >/dev/null || [ "$(id -u)" != 0 ]; then
        skip "starting a Docker engine needs dockerd and root"
    fi
    export DOCKER_HOST="unix://$work/docker.sock"
    local network=(--iptables=false --bridge=none)
    [ "${1:-}" = private ] && network=()
    dockerd --data-root "$work/data" --exec-root "$work/exec" --pidfile "$work/pid" -H "$DOCKER_HOST" \
        "${network[@]}" >"$work/log" 2>&1 &
    engine=$!
    for _ in $(seq 100); do
        docker info >/dev/null 2>&1 && return
        sleep 0.3
    done
    tail -n 20 "$work/log" >&2
    exit 1
}

# Loads an archive of deploy/release as kvindex:try.
load_image() {
    docker tag "$(docker load --quiet --input "$1" | sed -n 's/^Loaded image: //p')" kvindex:try
}

end_engine() {
    if [ -n "$engine" ]; then
        kill "$engine" && wait "$engine" 2>/dev/null || true
    fi
    rm -rf "$work" 2>/dev/null || true
}
