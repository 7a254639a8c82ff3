//! Tests of tokens: creation, use and errors.

use kvindex_testkit_node::Finished;
use serde_json::Value;

use crate::node::{Folder, KVINDEX, kvindex, run};

pub(crate) fn made(arguments: &[&str]) -> (String, String) {
    let Finished { code, out, err } =
        run(&[&["token", "new", "--output", "json"], arguments].concat());
    assert_eq!((code, err.as_str()), (0, ""));
    let made: Value = serde_json::from_str(&out).unwrap();
    (
        made["token"].as_str().unwrap().into(),
        made["entry"].as_str().unwrap().into(),
    )
}

#[test]
fn new_token_grants_access() {
    let folder = Folder::new("token");
    let file = folder.file("access.toml");
    let secret = folder.file("secret");
    let (token, entry) = made(&[
        "--name",
        "ops",
        "--rights",
        "read,admin",
        "--tenants",
        "*",
        "--queries-per-s",
        "50",
    ]);
    assert!(
        !entry.contains(&token) && entry.contains("queries_per_s = 50"),
        "{entry}"
    );
    std::fs::write(&file, entry).unwrap();
    std::fs::write(&secret, format!("{token}\n")).unwrap();
    let node = KVINDEX.serve(&["--access-file", &file]);
    let Finished { code, err, .. } = node.run(&["workers"]);
    assert!(
        code == 1 && err.contains("requires a token") && err.contains("authorization"),
        "{code} {err}"
    );
    node.ok(&["register", "w", "--model", "m", "--token-file", &secret]);
    assert!(node.ok(&["workers", "--token-file", &secret]).contains('w'));
    let by_variable = kvindex(&["workers", "--server", &node.url])
        .env("KVINDEX_TOKEN", &token)
        .output()
        .unwrap();
    assert!(by_variable.status.success(), "{by_variable:?}");
    let wrong = kvindex(&["workers", "--server", &node.url])
        .env("KVINDEX_TOKEN", "guess")
        .output()
        .unwrap();
    let err = String::from_utf8_lossy(&wrong.stderr).into_owned();
    assert!(
        wrong.status.code() == Some(1)
            && err.contains("token is unknown")
            && !err.contains("guess"),
        "{err}"
    );
    let nowhere = folder.file("no-such");
    let Finished { code, err, .. } = node.run(&["workers", "--token-file", &nowhere]);
    assert!(code == 2 && err.contains("--token-file"), "{code} {err}");
}

#[test]
fn token_new_prints_the_entry_and_rejects_invalid_options() {
    let Finished { code, out, .. } = run(&["token", "new", "--name", "r", "--tenants", "a,b"]);
    assert!(
        code == 0 && out.contains("kvi_") && out.contains("tenants = [\"a\",\"b\"]"),
        "{out}"
    );
    for (arguments, field) in [
        (
            ["--tenants", "a", "--rights", "write"],
            "--rights: \"write\" is not one of read, schedule, publish, admin",
        ),
        (["--tenants", "a/b", "--rights", "read"], "--tenants"),
        (["--tenants", "a", "--expires", "soon"], "--expires"),
    ] {
        let Finished { code, err, .. } =
            run(&[&["token", "new", "--name", "x"][..], &arguments].concat());
        assert!(code == 2 && err.contains(field), "{code} {err}");
    }
}

#[test]
fn node_does_not_start_with_an_invalid_access_file() {
    let folder = Folder::new("token-wrong");
    let file = folder.file("access.toml");
    std::fs::write(&file, "[[tokens]]\nname = \"x\"\n").unwrap();
    let Finished { code, err, .. } =
        run(&["serve", "--listen", "127.0.0.1:0", "--access-file", &file]);
    assert!(
        code == 1 && err.contains("tokens[0].sha256"),
        "{code} {err}"
    );
}
