//! A node for tests that are not async.

use std::ops::Deref;

use kvindex_server::config::Config;
use tokio::runtime::Runtime;

use crate::TestNode;

/// A [`TestNode`] on its own runtime. Dropping it stops the node, and panics if a task of the node
/// has failed.
#[derive(Debug)]
pub struct BlockingNode {
    /// `None` only during the drop.
    node: Option<TestNode>,
    runtime: Runtime,
}

impl BlockingNode {
    /// Starts a node with this configuration.
    pub fn with(config: Config) -> Self {
        let runtime = Runtime::new().unwrap();
        let node = runtime.block_on(TestNode::with(config));
        Self {
            node: Some(node),
            runtime,
        }
    }

    /// Runs a future on the node's runtime, for example `node.block_on(node.post(path, &body))`.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.runtime.block_on(future)
    }
}

impl Deref for BlockingNode {
    type Target = TestNode;

    fn deref(&self) -> &TestNode {
        self.node.as_ref().unwrap()
    }
}

impl Drop for BlockingNode {
    fn drop(&mut self) {
        let node = self.node.take().unwrap();
        let stopped = self.runtime.block_on(node.try_stop());
        assert!(stopped.is_ok() || std::thread::panicking(), "{stopped:?}");
    }
}
