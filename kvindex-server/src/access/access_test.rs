//! Tests of parsing access files, and of what is kept when the file changes.

use super::*;
use futures_util::FutureExt;

const DIGEST: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

fn token(fields: &str) -> String {
    let base = [
        ("name", "\"t\""),
        ("sha256", &format!("{DIGEST:?}")),
        ("rights", "[\"read\"]"),
        ("tenants", "[\"*\"]"),
    ];
    let given = |key: &str| {
        fields
            .lines()
            .any(|line| line.starts_with(&format!("{key} =")))
    };
    let rest = base
        .iter()
        .filter(|(key, _)| !given(key))
        .map(|(key, value)| format!("{key} = {value}\n"));
    format!("[[tokens]]\n{}{fields}\n", rest.collect::<String>())
}

#[test]
fn valid_access_files_are_accepted() {
    for text in [
        String::new(),
        token(""),
        token("queries_per_s = 5\nburst = 50\nexpires = \"2030-01-31T00:00:00Z\""),
        token("tenants = [\"a\", \"b\"]\nrights = [\"read\", \"publish\", \"admin\"]"),
        "[[tenants]]\nname = \"a\"\nmax_workers = 3\nmax_streams = 4\nqueries_per_s = 5\n".into(),
        "[[tenants]]\nname = \"a\"\nengines = [\"10.1.0.0/16\", \"*.a.svc\", \"*\"]\n".into(),
    ] {
        check_access(&text).unwrap_or_else(|error| panic!("{text}: {error}"));
    }
}

#[test]
fn errors_name_the_invalid_field() {
    let twice = |name: &str, digest: &str| {
        format!(
            "{}{}",
            token(""),
            token(&format!("name = {name:?}\nsha256 = {digest:?}"))
        )
    };
    let other = DIGEST.replace('b', "c");
    let cases = [
        (
            token("sha256 = \"abc\""),
            "tokens[0].sha256: must be the 64 hex digits",
        ),
        (token("rights = []"), "tokens[0].rights: is required"),
        (
            token("rights = [\"write\"]"),
            "tokens[0].rights: \"write\" is not one of read, schedule, publish, admin",
        ),
        (token("tenants = []"), "tokens[0].tenants: is required"),
        (
            token("tenants = [\"a\", \"*\"]"),
            "tokens[0].tenants: \"*\" must be the only entry",
        ),
        (token("tenants = [\"a/b\"]"), "contains a slash"),
        (token("name = \"\""), "tokens[0].name: name is empty"),
        (token("burst = 3"), "tokens[0].burst: needs queries_per_s"),
        (
            token("queries_per_s = 0"),
            "tokens[0].queries_per_s: is 0, must be from 1",
        ),
        (
            token("expires = \"tomorrow\""),
            "tokens[0].expires: \"tomorrow\" must be a timestamp",
        ),
        (token("colour = 1"), "colour"),
        (
            twice("t", &other),
            "tokens[1].name: is already used by token \"t\"",
        ),
        (
            twice("u", DIGEST),
            "tokens[1].sha256: is already used by token \"t\"",
        ),
        (
            "[[tenants]]\nname = \"a\"\n[[tenants]]\nname = \"a\"\n".into(),
            "tenants[1].name: \"a\" is defined twice",
        ),
        (
            "[[tenants]]\nname = \"a\"\nengines = [\"10.1.2.3/16\"]\n".into(),
            "tenants[0].engines: \"10.1.2.3/16\" has bits set after the first 16",
        ),
        (
            "[[tenants]]\nname = \"a\"\nmax_workers = 0\n".into(),
            "tenants[0].max_workers: is 0, must be from 1",
        ),
        ("tokens = 3".into(), "tokens"),
        ("nonsense".into(), "access.file"),
    ];
    for (text, expected) in cases {
        let error = check_access(&text).unwrap_err().to_string();
        assert!(error.contains(expected), "{expected} not in {error}");
    }
}

#[test]
fn secret_given_as_digest_is_not_in_the_error() {
    let new = NewToken::generate().unwrap();
    let error = check_access(&token(&format!("sha256 = {:?}", new.secret())))
        .unwrap_err()
        .to_string();
    assert!(!error.contains(new.secret()), "{error}");
}

#[test]
fn unchanged_limits_keep_their_usage_after_a_reload() {
    let digest = Digest::parse(DIGEST).unwrap();
    let limited = token("queries_per_s = 1\nburst = 1000\ntenants = [\"a\"]");
    let tenants = "[[tenants]]\nname = \"a\"\nmax_streams = 1\n";
    let text = format!("{limited}{tenants}");
    let before = AccessTable::parse(&text, None).unwrap();
    let caller = Caller::unrestricted().with_token(before.find(&digest).unwrap());
    caller.charge(1000).unwrap();
    let open = caller.open_stream().unwrap();
    let after = AccessTable::parse(&text, Some(&before)).unwrap();
    let again = Caller::unrestricted().with_token(after.find(&digest).unwrap());
    assert!(again.charge(500).is_err());
    assert_eq!(again.open_stream().unwrap_err(), ("a".to_owned(), 1));
    drop(open);
    assert!(again.open_stream().is_ok());
    let other_rate = text.replace("burst = 1000", "burst = 1001");
    let changed = AccessTable::parse(&other_rate, Some(&after)).unwrap();
    assert!(
        Caller::unrestricted()
            .with_token(changed.find(&digest).unwrap())
            .charge(1001)
            .is_ok(),
        "a changed rate starts with a full bucket"
    );
}

#[test]
fn worker_ids_must_start_with_their_tenant() {
    let table = AccessTable::parse(&token("tenants = [\"a\", \"a.b\"]"), None).unwrap();
    let caller =
        Caller::unrestricted().with_token(table.find(&Digest::parse(DIGEST).unwrap()).unwrap());
    assert!(
        caller.check_worker_id("a/w", "a").is_ok()
            && caller.check_worker_id("a.b/w/0", "a.b").is_ok()
    );
    for (worker, tenant) in [
        ("w", "a"),
        ("a", "a"),
        ("a/", "a"),
        ("a.b/w", "a"),
        ("ab/w", "a"),
        ("A/w", "a"),
        ("/w", "a"),
    ] {
        assert!(
            caller.check_worker_id(worker, tenant).is_err(),
            "{worker} of {tenant}"
        );
    }
    assert!(Caller::unrestricted().check_worker_id("w", "a").is_ok());
}

/// Regression test: the count of open streams was reset when a tenant got or lost its limits.
#[test]
fn open_streams_stay_counted_when_tenant_limits_change() {
    let limited = format!(
        "[[tenants]]\nname = \"a\"\nmax_streams = 1\n{}",
        token("tenants = [\"a\"]")
    );
    let unlimited = token("tenants = [\"a\"]");
    let caller = |table: &AccessTable| {
        Caller::unrestricted().with_token(table.find(&Digest::parse(DIGEST).unwrap()).unwrap())
    };
    let first = AccessTable::parse(&unlimited, None).unwrap();
    let open = caller(&first).open_stream().unwrap();
    let second = AccessTable::parse(&limited, Some(&first)).unwrap();
    assert!(
        caller(&second).open_stream().is_err(),
        "the open stream is counted"
    );
    let third = AccessTable::parse(&unlimited, Some(&second)).unwrap();
    let fourth = AccessTable::parse(&limited, Some(&third)).unwrap();
    assert!(
        caller(&fourth).open_stream().is_err(),
        "it is still counted"
    );
    drop(open);
    caller(&fourth).open_stream().unwrap();
}

/// Regression test: a stream that always has a next change creates a new sleep each time and never
/// polls it twice.
#[tokio::test]
async fn expired_token_is_reported_on_the_first_poll() {
    let table = AccessTable::parse(&token("expires = \"2020-01-31T00:00:00Z\""), None).unwrap();
    let caller =
        Caller::unrestricted().with_token(table.find(&Digest::parse(DIGEST).unwrap()).unwrap());
    let access = Access::open(&Config::defaults(), AccessMetrics::default()).unwrap();
    let mut seen = access.changes();
    assert_eq!(access.changed(&caller, &mut seen).now_or_never(), Some(()));
}

/// Runs without a node, which would connect to the hosts that it accepts.
#[test]
fn token_may_register_the_engine_hosts_of_its_tenant() {
    let tenants = "[[tenants]]\nname = \"a\"\nengines = [\"192.0.2.0/28\"]\n\
                   [[tenants]]\nname = \"any\"\nengines = [\"*\"]\n";
    let hosts = ["192.0.2.1", "192.0.2.16", "192.0.2.99", "169.254.169.254"];
    for (token_tenant, worker_tenant, expected) in [
        ("none", "none", &hosts[..0]),
        ("a", "a", &hosts[..1]),
        ("any", "any", &hosts[..3]),
        ("*", "a", &hosts[..]),
    ] {
        let text = token(&format!("tenants = [{token_tenant:?}]")) + tenants;
        let table = AccessTable::parse(&text, None).unwrap();
        let token = table.find(&Digest::parse(DIGEST).unwrap()).unwrap();
        let caller = Caller::unrestricted().with_token(token);
        let is_allowed = |host: &&str| {
            let host = kvindex_net::Host::parse(host).unwrap();
            caller.check_engine_host(worker_tenant, &host).is_ok()
        };
        let allowed: Vec<&str> = hosts.into_iter().filter(is_allowed).collect();
        assert_eq!(allowed, expected, "token for {token_tenant}");
    }
}
