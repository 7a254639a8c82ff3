//! Tests of `kvindex cluster` with a cluster of one node, and its errors before a cluster is
//! formed.

use kvindex_testkit::http::Request;
use kvindex_testkit::wait;
use kvindex_testkit_node::{Finished, ServerProcess, Signal};
use serde_json::json;

use crate::node::{Folder, KVINDEX, nowhere, run};

const VERBS: [&str; 5] = ["status", "remove", "promote", "demote", "transfer"];

/// Valid arguments of each verb.
fn calls() -> [Vec<&'static str>; 5] {
    [
        vec!["cluster", "status"],
        vec!["cluster", "remove", "1", "--yes"],
        vec!["cluster", "promote", "1", "--yes"],
        vec!["cluster", "demote", "1", "--yes"],
        vec!["cluster", "transfer", "0", "--to", "1", "--yes"],
    ]
}

/// Starts a cluster of one node and waits until it is formed.
fn founded(folder: &Folder) -> ServerProcess {
    let data = folder.file("data");
    let flags = [
        "--cluster-listen",
        "127.0.0.1:0",
        "--cluster-size",
        "1",
        "--cluster-shards",
        "2",
    ];
    let node = KVINDEX.serve(&[&flags[..], &["--data-dir", &data]].concat());
    // The node listens before it has stored its identity. Until then, `cluster status` fails.
    wait::until_blocking("the node is ready", || {
        let probe = Request::get(format!("{}/readyz", node.url)).send_blocking();
        wait::equal(probe.status, 200)
    });
    wait::until_blocking("the node leads both shards", || {
        let status = node.json(&["cluster", "status"]);
        let shards = status["shards"].as_array().unwrap();
        // `last` is updated by another task than `nodes` and `applied`.
        let settled = shards
            .iter()
            .filter(|shard| shard["last"] == shard["applied"]);
        let led = settled.filter(|shard| shard["role"] == "leader").count();
        let is_formed = led == 2 && status["nodes"].as_array().map(Vec::len) == Some(1);
        if is_formed { Ok(()) } else { Err(status) }
    });
    node
}

#[test]
fn help_lists_every_verb() {
    let Finished { out, .. } = run(&["cluster", "--help"]);
    for verb in VERBS {
        assert!(
            out.lines()
                .any(|line| line.trim_start().starts_with(&format!("{verb} "))),
            "{verb}: {out}"
        );
        let Finished {
            code,
            out: help,
            err,
        } = run(&["cluster", verb, "--help"]);
        assert_eq!((code, err.as_str()), (0, ""), "{verb}");
        assert!(
            help.contains(&format!("Usage: kvindex cluster {verb}")),
            "{help}"
        );
        assert_eq!(
            help.contains("--dry-run") && help.contains("--yes"),
            verb != "status",
            "{help}"
        );
    }
    let Finished { out, .. } = run(&["completions", "bash"]);
    assert!(
        VERBS
            .iter()
            .all(|verb| out.contains(&format!("kvindex__subcmd__cluster__subcmd__{verb}")))
    );
}

#[test]
fn status_is_shown_as_table_and_as_json() {
    let folder = Folder::new("cluster-status");
    let node = founded(&folder);
    let table = node.ok(&["cluster", "status"]);
    for part in [
        "as node 1 sees it",
        "peer address",
        "role here",
        "leader",
        "members (* votes)",
        "1*",
    ] {
        assert!(table.contains(part), "{part}: {table}");
    }
    let status = node.json(&["cluster", "status", "--digests"]);
    assert_eq!(status["nodes"][0]["voter"], true);
    assert!(status["shards"][1]["digest"].is_string(), "{status}");
    assert!(
        node.ok(&["cluster", "status", "--digests"])
            .contains("digest")
    );
}

#[test]
fn clear_goes_through_the_log() {
    crate::misses::check_clear(&founded(&Folder::new("cluster-clear")));
}

#[test]
fn dry_run_prints_the_plan_and_changes_nothing() {
    let folder = Folder::new("cluster-dry-run");
    let node = founded(&folder);
    let before = node.json(&["cluster", "status"])["shards"][0]["last"].clone();
    let plan = node.ok(&["cluster", "transfer", "1", "--to", "1", "--dry-run"]);
    for part in [
        "make node 1 leader of shard 1",
        "quorum",
        "  writable",
        "already leads the shard",
    ] {
        assert!(plan.contains(part), "{part}: {plan}");
    }
    let plan = node.json(&["cluster", "promote", "1", "--dry-run"]);
    assert_eq!(
        (&plan["writable"], &plan["shards"][0]["quorum_after"]),
        (&json!(true), &json!(1))
    );
    assert_eq!(plan["notes"], json!(["it is already a voter"]));
    assert_eq!(
        node.json(&["cluster", "status"])["shards"][0]["last"],
        before,
        "nothing was written"
    );
    // Now without --dry-run.
    let done = node.ok(&["cluster", "promote", "1", "--yes"]);
    assert!(done.contains("complete in all shards"), "{done}");
    wait::until_blocking("the log grows", || {
        wait::satisfies(node.json(&["cluster", "status"]), |status| {
            status["shards"][0]["last"] != before
        })
    });
}

#[test]
fn invalid_changes_are_rejected() {
    let folder = Folder::new("cluster-refused");
    let node = founded(&folder);
    let refused: [(&[&str], &str); 5] = [
        (&["remove", "1", "--yes"], "last voter"),
        (&["demote", "1", "--dry-run"], "last voter"),
        (
            &["remove", "7", "--yes"],
            "node 7 is not in the cluster; its nodes are 1",
        ),
        (
            &["transfer", "9", "--to", "1", "--yes"],
            "there is no shard 9",
        ),
        (
            &["transfer", "0", "--to", "3", "--yes"],
            "node 3 is not in the cluster",
        ),
    ];
    for (arguments, part) in refused {
        let Finished { code, out, err } = node.run(&[&["cluster"], arguments].concat());
        assert_eq!((code, out.as_str()), (1, ""), "{arguments:?}: {err}");
        assert!(err.contains(part), "{arguments:?}: {err}");
    }
    // No confirmation is possible: neither a terminal nor --yes.
    let Finished { code, err, .. } = node.run(&["cluster", "promote", "1"]);
    assert!(
        code == 2 && err.contains("--yes") && err.contains("--dry-run"),
        "{code} {err}"
    );
    let wrong: [&[&str]; 4] = [
        &["remove", "0", "--yes"],
        &["remove", "one", "--yes"],
        &["transfer", "1", "--yes"],
        &["remove", "1", "--yes", "--dry-run"],
    ];
    for arguments in wrong {
        assert_eq!(
            run(&[&["cluster"], arguments].concat()).code,
            2,
            "{arguments:?}"
        );
    }
}

#[test]
fn commands_fail_without_a_formed_cluster() {
    let folder = Folder::new("cluster-waits");
    let data = folder.file("data");
    let waits = KVINDEX.serve(&["--cluster-listen", "127.0.0.1:0", "--data-dir", &data]);
    wait::until_blocking("the node has searched for peers", || {
        wait::satisfies(waits.run(&["cluster", "status"]), |status| {
            status.code == 1
                && status
                    .out
                    .contains("not joined a cluster yet: found 1 of 3 nodes")
        })
    });
    let Finished { code, err, .. } = waits.run(&["cluster", "remove", "1", "--yes"]);
    assert!(code == 1 && err.contains("not joined"), "{err}");
    let server = nowhere();
    for call in calls() {
        let Finished { code, out, err } = run(&[&call[..], &["--server", &server]].concat());
        assert_eq!((code, out.as_str()), (3, ""), "{call:?}: {err}");
    }
}

#[test]
fn recover_needs_consent_and_a_stopped_node() {
    let folder = Folder::new("cluster-recover");
    let data = folder.file("data");
    let recover = ["cluster", "recover", "--data-dir", &data, "--yes"];
    let empty = run(&recover);
    assert!(
        empty.code == 1 && empty.err.contains("holds no data"),
        "{empty:?}"
    );

    let node = founded(&folder);
    node.ok(&["register", "a", "--model", "m"]);
    let former = node.json(&["cluster", "status"])["cluster_id"].clone();
    let in_use = run(&recover);
    assert!(
        in_use.code == 1 && in_use.err.contains("stop the node"),
        "{in_use:?}"
    );
    node.end(Signal::KILL);

    let identity = || std::fs::read(folder.file("data/node.json")).unwrap();
    let before = identity();
    let unconfirmed = crate::node::run_with_input(&recover[..4], "");
    assert_eq!(unconfirmed.code, 2, "{unconfirmed:?}");
    assert!(unconfirmed.err.contains("--yes") && unconfirmed.err.contains("are lost"));
    assert_eq!(identity(), before);

    let Finished { code, out, err } = run(&recover);
    assert_eq!(code, 0, "{err}");
    for part in [former.as_str().unwrap(), "node 1", "workers: 1", "are lost"] {
        assert!(err.contains(part), "{part}: {err}");
    }
    let node = founded(&folder);
    let recovered = node.json(&["cluster", "status"])["cluster_id"].clone();
    assert_ne!(recovered, former);
    assert!(out.contains(recovered.as_str().unwrap()), "{out}");
    assert_eq!(node.json(&["workers"])["workers"][0]["worker_id"], "a");
}
