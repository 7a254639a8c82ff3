//! Test of `kvindex demo --nodes 3`: the node that leads most shards is killed during ingest and
//! restarted, and all answers must be equal to the engines' own. `kvindex-faults` tests all faults.

use kvindex_testkit_node::Finished;
use serde_json::Value;

use crate::node::kvindex;

#[test]
#[ignore = "plays a whole recording on three processes"]
fn nightly_answers_stay_equal_after_the_leader_is_killed() {
    let mut demo = kvindex(&["demo", "--nodes", "3", "--output", "json"]);
    // A node that inherited this setting would not start.
    demo.env("KVINDEX_CONFIG", "no-such-file.toml");
    let Finished { code, out, err } = Finished::run(&mut demo);
    assert_eq!(code, 0, "{out}\n{err}");
    let lines: Vec<Value> = out
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let cluster = lines
        .iter()
        .find_map(|line| line.get("cluster").filter(|cluster| cluster.is_object()));
    let cluster = cluster.unwrap_or_else(|| panic!("no line describes the cluster: {out}"));
    assert_eq!(
        (&cluster["nodes"], &cluster["equal_digests"]),
        (&3.into(), &true.into()),
        "{cluster}"
    );
    assert!(
        cluster["answers_compared"].as_u64().unwrap() > 0,
        "{cluster}"
    );
    let killed = cluster["killed"].as_str().unwrap();
    assert!(
        killed.contains("was killed") && killed.contains("restarted"),
        "{killed}"
    );
}
