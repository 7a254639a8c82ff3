//! Integration tests in one binary: the real server over real sockets.
#![allow(clippy::unwrap_used)]

mod api_access;
mod api_drain;
mod api_engine;
mod api_hash_check;
mod api_hits;
mod api_hot;
mod api_inputs;
mod api_limits;
mod api_match;
mod api_page;
mod api_publish;
mod api_register;
mod api_routes;
mod api_server;
mod api_tokenize;
mod api_watch;
mod architecture;
mod asking_engines;
mod cluster_bad_input;
mod cluster_cap;
mod cluster_damage;
mod cluster_engines;
mod cluster_forms;
mod cluster_lost_tail;
mod cluster_members;
mod cluster_of_one;
mod cluster_restart;
mod cluster_rig;
mod cluster_tls;
mod compat_dynamo;
mod compat_infernex;
mod compat_mooncake;
mod compat_rig;
mod compat_sglang;
mod compat_workers;
mod discovery_cluster;
mod discovery_engines;
mod discovery_faults;
mod discovery_pods;
mod discovery_ranks;
mod discovery_rig;
mod discovery_scale;
mod hash_mirrors;
mod ingest_answers;
mod ingest_bad_input;
mod ingest_endpoints;
mod ingest_faults;
mod ingest_killed;
mod ingest_load;
mod ingest_memory;
mod ingest_named;
mod ingest_node;
mod ingest_ranks;
mod ingest_reconnect;
mod ingest_recordings;
mod ingest_replays;
mod ingest_rig;
mod ingest_standby;
mod ingest_without_replay;
mod net_listeners;
mod patience;
mod recorded_engines;
mod static_workers;

/// Raises the soft limit of open files to the hard one, as the binary does. The tests need more than the usual 1,024.
fn raise_open_file_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    );
}
