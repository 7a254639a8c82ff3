//! Helpers for tests of several APIs: workers with addresses, blocks on tiers, and callers with
//! tokens.

use kvindex_proto::v1;
use kvindex_server::config::Config;
use kvindex_testkit_node::messages::{BLOCK, worker};
use kvindex_testkit_node::{TestNode, config};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tempfile::TempDir;

/// Registers a worker of model `llama` with this address; without one if it is empty.
pub(crate) async fn register_at(server: &mut TestNode, worker_id: &str, address: &str) {
    let address = (!address.is_empty()).then(|| address.to_owned());
    server
        .register_as(v1::RegisterRequest {
            address,
            ..worker(worker_id)
        })
        .await;
}

/// Returns an event that stores `count` of a prompt's blocks from `first` on, with engine block
/// hashes 100, 101 and so on.
pub(crate) fn stored_blocks(
    tokens: &[u32],
    first: u32,
    count: u32,
    medium: &str,
) -> v1::PublishEvent {
    let range = (first * BLOCK) as usize..((first + count) * BLOCK) as usize;
    v1::PublishEvent {
        r#type: v1::EventType::Stored.into(),
        block_hashes: (first..first + count).map(|i| 100 + u64::from(i)).collect(),
        parent_block_hash: (first > 0).then(|| 99 + u64::from(first)),
        token_ids: tokens[range].to_vec(),
        block_size: BLOCK,
        medium: medium.into(),
        ..v1::PublishEvent::default()
    }
}

/// A server with an access file. Each token may read one tenant, and its secret is its name.
pub(crate) struct Guarded {
    pub(crate) server: TestNode,
    _folder: TempDir,
}

impl Guarded {
    pub(crate) async fn with(tokens: &[(&str, &str)], change: impl FnOnce(&mut Config)) -> Self {
        Self::limited(tokens, "", change).await
    }

    /// Like [`Guarded::with`], with additional entries for tenants.
    pub(crate) async fn limited(
        tokens: &[(&str, &str)],
        tenants: &str,
        change: impl FnOnce(&mut Config),
    ) -> Self {
        let folder = kvindex_testkit::temp_dir();
        let entry = |(name, tenant): &(&str, &str)| {
            let digest: String = Sha256::digest(name.as_bytes())
                .iter()
                .map(|b| format!("{b:02x}"))
                .collect();
            format!(
                "[[tokens]]\nname = {name:?}\nsha256 = {digest:?}\nrights = [\"read\"]\ntenants = [{tenant:?}]\n"
            )
        };
        let path = folder.path().join("access.toml");
        std::fs::write(
            &path,
            tokens.iter().map(entry).collect::<String>() + tenants,
        )
        .unwrap();
        let config = config(|config| {
            config.access.file = Some(path);
            change(config);
        });
        Self {
            server: TestNode::with(config).await,
            _folder: folder,
        }
    }
}

/// Returns true if the server has counted a call with this name.
pub(crate) async fn has_counted(server: &TestNode, name: &str) -> bool {
    let (_, metrics) = server.http("GET", "/metrics", "").await;
    metrics
        .lines()
        .any(|line| line.contains(&format!("method=\"{name}\"")))
}

/// Parses a JSON body.
pub(crate) fn json(body: &str) -> Value {
    serde_json::from_str(body).unwrap()
}
