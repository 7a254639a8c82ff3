//! What the commands say about a node that other machines could use without a token.

use kvindex_testkit::http::Request;
use serde_json::json;

use crate::node::{KVINDEX, run, unwrapped};

#[test]
fn peer_port_off_loopback_needs_tls_or_the_setting() {
    // The node checks this before it binds the port.
    for listen in ["0.0.0.0:1", "[::]:1", "192.0.2.1:1"] {
        let flags = ["--listen", "127.0.0.1:0", "--cluster-listen", listen];
        for command in [
            &["serve"][..],
            &["config", "check"],
            &["doctor", "--offline"],
        ] {
            // `doctor` would try to bind the port.
            if command[0] == "doctor" && !listen.starts_with("192") {
                continue;
            }
            let finished = run(&[command, &flags].concat());
            let said = unwrapped(&format!("{}{}", finished.out, finished.err));
            assert_ne!(finished.code, 0, "{command:?}: {said}");
            for remedy in ["tls.peer_cert", "cluster.allow_plaintext"] {
                assert!(said.contains(remedy), "{command:?}: {said}");
            }
        }
        for remedy in [
            "--cluster-allow-plaintext true",
            "--tls-peer-cert c --tls-peer-key k --tls-peer-ca a",
        ] {
            let words = ["config", "check"].into_iter().chain(flags);
            let finished = run(&words.chain(remedy.split(' ')).collect::<Vec<_>>());
            assert_eq!(finished.code, 0, "{finished:?}");
        }
    }
}

#[test]
fn doctor_warns_of_open_queries_beside_pages_of_one_token() {
    for (flags, page_tokens, is_warned) in [
        (&[][..], 1, false),
        (&["--access-remote-queries", "true"], 16, false),
        (&["--access-remote-queries", "true"], 1, true),
        (&["--access-remote-changes", "true"], 1, true),
    ] {
        let node = KVINDEX.serve(flags);
        node.ok(&["register", "a", "--model", "m"]);
        let tokens = vec![7; page_tokens];
        let event = json!({"type": "stored", "block_size": page_tokens, "block_hashes": [1], "token_ids": tokens});
        let batch = json!({"worker_id": "a", "generation": 1, "seq": 0, "events": [event]});
        let request = Request::post(format!("{}/v1/publish", node.url)).json(&batch);
        assert_eq!(request.send_blocking().status, 200);
        let report = unwrapped(&node.run(&["doctor", "--listen", "127.0.0.1:0"]).out);
        let has_warning = report.contains("read cached prompts token by token");
        assert_eq!(has_warning, is_warned, "{flags:?}, {page_tokens}: {report}");
    }
}
