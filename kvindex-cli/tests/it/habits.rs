//! What users type out of habit, or by a common mistake, either works or gets the right tip.

use kvindex_testkit::ReservedPort;
use kvindex_testkit::engine::{Json, ScriptedEngine};
use kvindex_testkit::http::Request;
use kvindex_testkit::wait;
use kvindex_testkit_node::Finished;
use serde_json::json;
use std::io::Write;

use crate::node::{Folder, KVINDEX, kvindex, run, unwrapped};

#[test]
fn short_help_of_the_router_fits_one_screen_and_begins_with_its_address() {
    let help = run(&["router", "-h"]).out;
    assert!(help.lines().count() <= 40, "{help}");
    assert!(unwrapped(&help).contains("Options: --listen"), "{help}");
    assert!(run(&["router", "--help"]).out.contains("--peer-port"));
}

#[test]
fn flags_of_other_routers_work() {
    let engine = ScriptedEngine::start();
    engine.answer("/v1/models", Json(json!({"data": [{"id": "m"}]})));
    let port = ReservedPort::new().unwrap();
    let mut command = kvindex(&[
        "router",
        "--node-listen",
        "127.0.0.1:0",
        "--host",
        "127.0.0.1",
    ]);
    command.args(["--port", &port.address().port().to_string()]);
    command.args(["--worker-urls", &format!("http://{}", engine.address())]);
    let router = KVINDEX.start_server(&mut command);
    assert_eq!(router.url, format!("http://{}", port.address()));
    wait::until_blocking("the router has the engine", || {
        let ready = Request::get(format!("{}/readyz", router.url));
        wait::equal(ready.send_blocking().status, 200)
    });
}

#[test]
fn api_key_gets_the_flag_for_its_file_and_is_not_printed() {
    for command in ["router", "bench"] {
        for key in [&["--api-key", "secret"][..], &["--api-key=secret"]] {
            let Finished { code, err, .. } = run(&[&[command, "127.0.0.1:1"], key].concat());
            assert!(code == 2 && err.contains("'--engine-key-file'"), "{err}");
            assert!(!err.contains("secret") && !err.contains("similar"), "{err}");
        }
    }
}

#[test]
fn expected_sections_of_the_file_get_their_real_place() {
    let folder = Folder::new("habits");
    let path = folder.file("kvindex.toml");
    for (text, tip) in [
        ("[[engines]]\naddress = \"127.0.0.1:1\"", "[[workers]]"),
        (
            "[router]\nlisten = \"127.0.0.1:1\"",
            "as flags, such as --listen",
        ),
    ] {
        std::fs::write(&path, text).unwrap();
        let Finished { code, err, .. } = run(&["router", "--config", &path]);
        assert!(code == 2 && err.contains(tip), "{err}");
    }
}

#[test]
fn event_port_in_place_of_the_api_and_a_misspelt_model_are_named() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            // The greeting of ZeroMQ.
            let _ = connection.write_all(&[0xff, 0, 0, 0, 0, 0, 0, 0, 1, 0x7f]);
        }
    });
    let node = KVINDEX.serve(&[]);
    let Finished { code, err, .. } = node.run(&["register", &address]);
    assert!(
        code == 1 && err.contains("not that of its KV events"),
        "{err}"
    );
    let Finished { code, err, .. } = node.run(&["hits", "--model", "qwen"]);
    assert!(code == 1 && err.contains("kvindex workers"), "{err}");
}

#[test]
fn serve_follows_an_engine_that_answers_later_and_takes_common_spellings() {
    let engine = ScriptedEngine::without_routes();
    let address = engine.address().to_string();
    let node = KVINDEX.start_server(&mut kvindex(&[
        "serve",
        &address,
        "--listen",
        "localhost:0",
    ]));
    wait::until_blocking("the node has asked in vain", || {
        !engine.requests().is_empty()
    });
    engine.answer("/v1/models", Json(json!({"data": [{"id": "late"}]})));
    wait::until_blocking("the engine is a worker", || {
        let listed = run(&["-o", "json", "--server", &node.url, "workers"]).out;
        wait::satisfies(listed, |listed| listed.contains(r#""model":"late""#))
    });
    let server = format!("--server={}", node.url);
    assert_eq!(run(&[&server, "cluster", "status"]).code, 0);
    assert_eq!(run(&[&server, "serve"]).code, 2);
}
