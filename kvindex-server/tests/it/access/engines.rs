//! Which engines a tenant's callers may make kvindex connect to.
//!
//! A node connects to every engine that it accepts, so these tests accept only loopback addresses
//! and names that do not resolve. `access/access_test.rs` tests the acceptance of other addresses.

use serde_json::{Value, json};

use super::rig::{ALL, Guarded, WAYS, token};

fn registration(tenant: &str, more: &Value) -> Value {
    let mut request =
        json!({"worker_id": format!("{tenant}/w"), "model": "llama", "replace": true});
    request
        .as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_tokens_can_register_only_allowed_engines() {
    let tenants = "[[tenants]]\nname = \"a\"\nengines = [\"192.0.2.0/28\", \"*.a.invalid\"]\n\
                   [[tenants]]\nname = \"any\"\nengines = [\"*\"]\n";
    let tokens = ["a", "any", "none"]
        .map(|name| token(name, ALL, name, ""))
        .concat();
    let node = Guarded::start(&[tenants, &tokens, &token("root", ALL, "*", "")].concat()).await;
    let at = |host: &str| json!({"endpoint": format!("tcp://{host}:1")});
    let replay_at = |host: &str| {
        let replay = format!("tcp://{host}:2");
        json!({"endpoint": "tcp://w0.a.invalid:1", "replay_endpoint": replay})
    };
    let each_field = |host: &str| [at(host), replay_at(host), json!({"peer_host": host})];
    for way in WAYS {
        let register = async |tenant: &str, more: Value| {
            node.call(way, tenant, "register", registration(tenant, &more))
                .await
                .map_err(|refusal| {
                    assert_eq!(refusal.code, "permission_denied", "{refusal:?}");
                    refusal.message
                })
        };
        for tenant in ["a", "any"] {
            register(tenant, at("w0.a.invalid")).await.unwrap();
        }
        for host in ["192.0.2.1", "w0.a.invalid"] {
            let refused = register("none", at(host)).await.unwrap_err();
            assert!(
                refused.contains("tenant \"none\"") && refused.contains("`engines`"),
                "{refused}"
            );
        }
        let unlisted = ["192.0.2.16", "192.0.2.99", "w0.b.invalid"];
        for more in unlisted.into_iter().flat_map(each_field) {
            let refused = register("a", more).await.unwrap_err();
            assert!(
                refused.contains("not among the tenant's engines"),
                "{refused}"
            );
        }
        for more in each_field("w0.b.invalid") {
            register("any", more).await.unwrap();
        }
        for host in ["127.0.0.1", "localhost", "[::1]", "169.254.169.254"] {
            for tenant in ["a", "any", "none"] {
                let refused = register(tenant, at(host)).await.unwrap_err();
                assert!(refused.contains("is a loopback"), "{refused}");
            }
            // Refused before the node asks that address, which would fail with another code.
            register("any", json!({"model": "", "address": format!("{host}:1")}))
                .await
                .unwrap_err();
        }
        for host in ["127.0.0.1", "localhost", "[::1]"] {
            register("root", at(host)).await.unwrap();
        }
        for tenant in ["a", "any", "none"] {
            register(tenant, json!({})).await.unwrap();
            // What some resolvers read as an address.
            for host in ["127.1", "0x7f.1", "2130706433"] {
                register(tenant, at(host)).await.unwrap_err();
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn address_is_checked_like_an_endpoint() {
    let tenants = "[[tenants]]\nname = \"a\"\nengines = [\"192.0.2.0/28\", \"a.invalid\"]\n";
    let tokens = [token("a", ALL, "a", ""), token("root", ALL, "*", "")].concat();
    let node = Guarded::start(&[tenants, &tokens].concat()).await;
    for way in WAYS {
        let register = async |token: &str, address: &str| {
            node.call(
                way,
                token,
                "register",
                registration("a", &json!({"tenant": "a", "address": address})),
            )
            .await
        };
        register("a", "a.invalid:8000").await.unwrap();
        for address in [
            "192.0.2.16:8000",
            "http://192.0.2.16:8000",
            "127.0.0.1:1",
            "localhost:1",
            "169.254.169.254:80",
            "b.invalid:80",
        ] {
            assert_eq!(
                register("a", address).await.unwrap_err().code,
                "permission_denied",
                "{address}"
            );
        }
        for address in ["127.0.0.1:1", "localhost:1", "b.invalid:80"] {
            register("root", address).await.unwrap();
        }
        for address in [
            "192.0.2.1",
            "192.0.2.1:0",
            "192.0.2.1:8000/remove_all?x=",
            "192.0.2.1:8000#",
            "192.0.2.1:80@b.invalid:80",
            "user@192.0.2.1:80",
            "http://user@192.0.2.1:8000",
            "192.0.2.1:8000,192.0.2.99:8000",
            "[fe80::1%a@b.invalid#]:80",
            " 192.0.2.1:8000",
        ] {
            let refused = register("root", address).await.unwrap_err();
            assert!(
                refused.message.starts_with("address: ") && refused.message.contains("host:port"),
                "{refused:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_admin_of_its_tenant_clears_a_worker() {
    let tokens = [
        token("a", ALL, "a", ""),
        token("b", ALL, "b", ""),
        token("router", "read publish", "a", ""),
    ];
    let node = Guarded::start(&tokens.concat()).await;
    node.call(WAYS[0], "a", "register", registration("a", &json!({})))
        .await
        .unwrap();
    for (caller, status) in [("", 401), ("router", 403), ("b", 404), ("a", 200)] {
        assert_eq!(
            node.raw(caller, "POST", "/v1/clear", r#"{"worker_id": "a/w"}"#)
                .await
                .status,
            status,
            "{caller}"
        );
    }
}
