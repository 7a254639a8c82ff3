//! The server. Tests can stop and restart it, and change its objects.

use anyhow::Context;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::broadcast;
use tokio::task::{JoinHandle, JoinSet};

use crate::access::Access;
use crate::controllers;
use crate::faults::{Faults, WatchFault};
use crate::http::{GRACE, service};
use crate::manifest::Manifest;
use crate::objects::{Key, Resource, stamp, text};
use crate::status::Refusal;
use crate::store::{Part, Store};

/// State shared by requests and controllers.
#[derive(Debug)]
pub(crate) struct World {
    pub(crate) store: Mutex<Store>,
    pub(crate) access: Mutex<Access>,
    pub(crate) faults: Mutex<Faults>,
    pub(crate) blows: broadcast::Sender<WatchFault>,
    pub(crate) requests: AtomicU64,
}

impl World {
    /// Deletes an object. Like in the API server, a pod on a node terminates first.
    pub(crate) fn delete(
        self: &Arc<Self>,
        key: &Key,
        grace_s: Option<u64>,
    ) -> Result<Arc<Value>, Refusal> {
        let mut store = self.store.lock();
        let bound = store
            .get(key)
            .is_some_and(|object| !text(object, "/spec/nodeName").is_empty());
        let grace = grace_s.unwrap_or(GRACE.as_secs());
        if key.resource != Resource::Pods || !bound || grace == 0 {
            return store.remove(key);
        }
        let terminating = store.terminate(key, grace)?;
        let world = Arc::downgrade(self);
        let key = key.clone();
        let uid = text(&terminating, "/metadata/uid").to_owned();
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_secs(grace)).await;
            let Some(world) = world.upgrade() else { return };
            let mut store = world.store.lock();
            if store
                .get(&key)
                .is_some_and(|object| text(object, "/metadata/uid") == uid)
            {
                let _ = store.remove(&key); // cannot fail: the key exists
            }
        });
        Ok(terminating)
    }
}

/// A running fake API server. Stops when dropped.
#[derive(Debug)]
pub struct Fake {
    world: Arc<World>,
    address: SocketAddr,
    listening: Option<JoinHandle<()>>,
    controllers: JoinHandle<()>,
}

impl Drop for Fake {
    fn drop(&mut self) {
        self.stop();
        self.controllers.abort();
    }
}

impl Fake {
    /// Starts a server. With port 0 the system chooses a free port.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub async fn start(listen: SocketAddr) -> anyhow::Result<Self> {
        let world = Arc::new(World {
            store: Mutex::new(Store::new()),
            access: Mutex::default(),
            faults: Mutex::default(),
            blows: broadcast::channel(16).0,
            requests: AtomicU64::new(0),
        });
        let controllers = tokio::spawn(controllers::run(Arc::clone(&world)));
        let mut fake = Self {
            world,
            address: listen,
            listening: None,
            controllers,
        };
        fake.listen().await?;
        Ok(fake)
    }

    /// Listens again on the same address, with the same objects.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub async fn listen(&mut self) -> anyhow::Result<()> {
        let listener = TcpListener::bind(self.address).await;
        let listener = listener.with_context(|| format!("cannot listen on {}", self.address))?;
        self.address = listener.local_addr()?;
        self.listening = Some(tokio::spawn(accept(listener, Arc::clone(&self.world))));
        Ok(())
    }

    /// Stops listening and closes every connection. The objects are kept.
    pub fn stop(&mut self) {
        if let Some(listening) = self.listening.take() {
            listening.abort();
        }
    }

    /// Returns the server's address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the number of requests so far.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.world.requests.load(Ordering::Relaxed)
    }

    /// Returns the number of open watches. An injected fault reaches only these.
    #[must_use]
    pub fn open_watches(&self) -> usize {
        self.world.blows.receiver_count()
    }

    /// Sets the access rules.
    pub fn allow(&self, access: Access) {
        *self.world.access.lock() = access;
    }

    /// Changes the injected faults.
    pub fn fail(&self, change: impl FnOnce(&mut Faults)) {
        change(&mut self.world.faults.lock());
    }

    /// Closes every open watch.
    pub fn cut_watches(&self) {
        self.inject_watch_fault(WatchFault::Cut);
    }

    /// Closes every open watch in the middle of a line.
    pub fn cut_watches_mid_line(&self) {
        self.inject_watch_fault(WatchFault::HalfLine);
    }

    /// Sends an expired-version error to every open watch.
    pub fn expire_watches(&self) {
        self.inject_watch_fault(WatchFault::Expire);
    }

    /// Sends an error with this status to every open watch.
    pub fn fail_watches(&self, code: u16) {
        self.inject_watch_fault(WatchFault::Error(code));
    }

    fn inject_watch_fault(&self, blow: WatchFault) {
        // An error only means that there are no watches.
        let _ = self.world.blows.send(blow);
    }

    /// Removes the change history: watches can no longer start from an earlier version.
    pub fn compact(&self) {
        self.world.store.lock().compact();
    }

    /// Creates or replaces an object including its status, as controllers and a kubelet would.
    ///
    /// # Panics
    /// If the API server refuses the object.
    pub fn put(&self, key: &Key, mut object: Value) {
        // Accept the output of `kubectl get` as input.
        stamp(&mut object, &[("resourceVersion", Value::Null)]);
        let mut store = self.world.store.lock();
        let put = match store.get(key) {
            Some(_) => store.replace(key, object, Part::All),
            None => store.create(key, object),
        };
        if let Err(refusal) = put {
            panic!("{} {}: {refusal}", key.resource.kind(), key.name);
        }
    }

    /// Creates or replaces a pod in its running state. Missing status fields are generated.
    pub fn run(&self, key: &Key, pod: &Value) {
        let known = self.get(key);
        let pod = controllers::as_kubelet(key, pod, known.as_ref());
        let node = text(&pod, "/spec/nodeName").to_owned();
        if !node.is_empty() {
            self.world.store.lock().nodes.insert(node);
        }
        self.put(key, pod);
    }

    /// Returns an object.
    #[must_use]
    pub fn get(&self, key: &Key) -> Option<Value> {
        self.world
            .store
            .lock()
            .get(key)
            .map(|object| (**object).clone())
    }

    /// Deletes an object. A pod on a node terminates for its grace period first. Returns false if
    /// there is no such object.
    #[must_use]
    pub fn delete(&self, key: &Key, grace_s: u64) -> bool {
        self.world.delete(key, Some(grace_s)).is_ok()
    }

    /// Applies a manifest. Objects of the manifest `last` that are no longer in it are deleted.
    pub fn apply(&self, manifest: &Manifest, last: &Manifest) {
        for (key, object) in manifest.objects() {
            self.run(key, object);
        }
        for (key, _) in last.objects().filter(|(key, _)| !manifest.has(key)) {
            let _ = self.delete(key, 1);
        }
    }

    /// Returns a kubeconfig for this server.
    #[must_use]
    pub fn kubeconfig(&self, namespace: &str, token: Option<&str>) -> String {
        let user = token.map_or_else(|| json!({}), |token| json!({"token": token}));
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "fake",
            "clusters": [{"name": "fake", "cluster": {"server": format!("http://{}", self.address)}}],
            "users": [{"name": "fake", "user": user}],
            "contexts": [{"name": "fake", "context": {"cluster": "fake", "user": "fake", "namespace": namespace}}],
        });
        format!("{config:#}\n")
    }

    /// Writes a kubeconfig for this server to a file.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write_kubeconfig(
        &self,
        path: &Path,
        namespace: &str,
        token: Option<&str>,
    ) -> anyhow::Result<()> {
        std::fs::write(path, self.kubeconfig(namespace, token))
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

async fn accept(listener: TcpListener, world: Arc<World>) {
    // Dropped with this task, which closes every connection.
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((stream, _)) = accepted else { continue };
                let answer = service_fn(service(Arc::clone(&world)));
                connections.spawn(async move {
                    // Ignore errors: clients may disconnect.
                    let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), answer).await;
                });
            }
            Some(_) = connections.join_next() => {}
        }
    }
}
