//! The objects with a common version counter, and the change history for watches.

use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use tokio::sync::watch;

use crate::labels;
use crate::objects::{Key, NODE, Resource, now, stamp, text, time_in, uid};
use crate::status::Refusal;

/// Maximum number of changes in the history.
const MAX_HISTORY: usize = 20_000;

/// All objects.
#[derive(Debug)]
pub(crate) struct Store {
    version: u64,
    objects: BTreeMap<Key, Arc<Value>>,
    log: VecDeque<Change>,
    /// The version before the first change in the history.
    compacted: u64,
    /// Names of the nodes that exist.
    pub(crate) nodes: BTreeSet<String>,
    /// The remaining items of paged lists, by continue token.
    pub(crate) pages: HashMap<String, Page>,
    /// Notifies watches of the current version.
    pub(crate) reported: watch::Sender<u64>,
}

/// One change.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    pub(crate) version: u64,
    pub(crate) resource: Resource,
    pub(crate) before: Option<Arc<Value>>,
    pub(crate) after: Option<Arc<Value>>,
}

/// The remaining items of a paged list.
#[derive(Debug, Clone)]
pub(crate) struct Page {
    pub(crate) version: u64,
    pub(crate) rest: Vec<Arc<Value>>,
}

/// The part of an object that a request changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    /// Everything but the status.
    Main,
    /// Only the status.
    Status,
    /// Everything, as controllers and kubelets together do.
    All,
}

impl Store {
    pub(crate) fn new() -> Self {
        Self {
            // Like a real server, do not start at zero.
            version: 1000,
            objects: BTreeMap::new(),
            log: VecDeque::new(),
            compacted: 1000,
            nodes: BTreeSet::from([NODE.to_owned()]),
            pages: HashMap::new(),
            reported: watch::channel(1000).0,
        }
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    pub(crate) fn compacted(&self) -> u64 {
        self.compacted
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Arc<Value>> {
        self.objects.get(key)
    }

    pub(crate) fn all(&self, resource: Resource) -> impl Iterator<Item = (&Key, &Arc<Value>)> {
        self.objects
            .iter()
            .filter(move |(key, _)| key.resource == resource)
    }

    /// Returns the changes after a version, or `None` if the history does not reach back that far.
    pub(crate) fn since(&self, version: u64) -> Option<Vec<Change>> {
        if version < self.compacted {
            return None;
        }
        let first = self.log.partition_point(|change| change.version <= version);
        Some(self.log.iter().skip(first).cloned().collect())
    }

    /// Removes the change history and all paged lists.
    pub(crate) fn compact(&mut self) {
        self.log.clear();
        self.pages.clear();
        self.compacted = self.version;
    }

    pub(crate) fn create(&mut self, key: &Key, mut object: Value) -> Result<Arc<Value>, Refusal> {
        labels::check(&object)?;
        if self.objects.contains_key(key) {
            return Err(Refusal::exists(&format!(
                "{} {:?}",
                key.resource.plural(),
                key.name
            )));
        }
        stamp(
            &mut object,
            &[
                ("namespace", json!(key.namespace)),
                ("name", json!(key.name)),
                ("uid", json!(uid())),
                ("creationTimestamp", json!(now())),
            ],
        );
        object["kind"] = json!(key.resource.kind());
        object["apiVersion"] = json!(key.resource.api_version());
        Ok(self.put(key, object))
    }

    /// Replaces a part of an object.
    pub(crate) fn replace(
        &mut self,
        key: &Key,
        mut new: Value,
        part: Part,
    ) -> Result<Arc<Value>, Refusal> {
        let Some(old) = self.objects.get(key).cloned() else {
            return Err(not_found(key));
        };
        let expected = text(&new, "/metadata/resourceVersion");
        if !expected.is_empty() && expected != text(&old, "/metadata/resourceVersion") {
            let message =
                "the object has been modified; please apply your changes to the latest version";
            return Err(Refusal::new(409, message));
        }
        match part {
            Part::Main => new["status"] = old.get("status").cloned().unwrap_or(json!({})),
            Part::Status => {
                let status = new.get("status").cloned().unwrap_or(json!({}));
                new = (*old).clone();
                new["status"] = status;
            }
            Part::All => {}
        }
        labels::check(&new)?;
        for field in [
            "uid",
            "creationTimestamp",
            "deletionTimestamp",
            "namespace",
            "name",
        ] {
            match old["metadata"].get(field) {
                Some(value) => stamp(&mut new, &[(field, value.clone())]),
                None => drop(
                    new["metadata"]
                        .as_object_mut()
                        .and_then(|m| m.remove(field)),
                ),
            }
        }
        new["kind"] = json!(key.resource.kind());
        new["apiVersion"] = json!(key.resource.api_version());
        stamp(
            &mut new,
            &[(
                "resourceVersion",
                json!(text(&old, "/metadata/resourceVersion")),
            )],
        );
        if new == *old {
            return Ok(old); // like the real server: no change, no new version
        }
        Ok(self.put(key, new))
    }

    /// Marks an object as terminating.
    pub(crate) fn terminate(&mut self, key: &Key, grace_s: u64) -> Result<Arc<Value>, Refusal> {
        let Some(old) = self.objects.get(key) else {
            return Err(not_found(key));
        };
        let mut new = (**old).clone();
        stamp(
            &mut new,
            &[
                ("deletionTimestamp", json!(time_in(grace_s))),
                ("deletionGracePeriodSeconds", json!(grace_s)),
            ],
        );
        Ok(self.put(key, new))
    }

    /// Removes an object.
    pub(crate) fn remove(&mut self, key: &Key) -> Result<Arc<Value>, Refusal> {
        let Some(before) = self.objects.remove(key) else {
            return Err(not_found(key));
        };
        self.version += 1;
        self.record_change(key.resource, Some(Arc::clone(&before)), None);
        Ok(before)
    }

    fn put(&mut self, key: &Key, mut object: Value) -> Arc<Value> {
        self.version += 1;
        stamp(
            &mut object,
            &[("resourceVersion", json!(self.version.to_string()))],
        );
        let object = Arc::new(object);
        let before = self.objects.insert(key.clone(), Arc::clone(&object));
        self.record_change(key.resource, before, Some(Arc::clone(&object)));
        object
    }

    fn record_change(
        &mut self,
        resource: Resource,
        before: Option<Arc<Value>>,
        after: Option<Arc<Value>>,
    ) {
        self.log.push_back(Change {
            version: self.version,
            resource,
            before,
            after,
        });
        while self.log.len() > MAX_HISTORY {
            if let Some(change) = self.log.pop_front() {
                self.compacted = change.version;
            }
        }
        self.reported.send_replace(self.version);
    }
}

fn not_found(key: &Key) -> Refusal {
    Refusal::new(
        404,
        format!("{} {:?} not found", key.resource.plural(), key.name),
    )
}
