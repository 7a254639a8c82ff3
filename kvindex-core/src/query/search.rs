//! The search for a prompt in one namespace of one shard.

use super::hashed::{HashedQuery, namespaces_of};
use super::prompt::{BlockHashing, Prompt};
use crate::hash::HashScheme;
use crate::index::Index;
use crate::index::engine_hashes::HashDomain;
use crate::tree::lengths::{AtHole, Path};
use crate::tree::owner_set::OwnerSet;
use crate::tree::run::NamespaceId;

/// Where a prompt's blocks are in one namespace.
#[derive(Debug)]
pub(super) struct Search {
    /// `None` for engine hashes, and in a shard without a namespace for the prompt.
    namespace: Option<NamespaceId>,
    pub(super) hashing: BlockHashing,
    pub(super) path: Path,
    /// Whether the path continues after the first block that no engine holds.
    pub(super) over_holes: bool,
}

/// The searches of one query in one shard. Their memory is reused.
#[derive(Debug, Default)]
pub(super) struct Searches {
    pub(super) all: Vec<Search>,
    spare: Vec<Path>,
}

impl Searches {
    /// Looks up the prompt in every namespace that may hold it. There is at least one search afterwards.
    pub(super) fn start(&mut self, index: &Index, hashed: &mut HashedQuery<'_>) {
        self.spare
            .extend(self.all.drain(..).map(|search| search.path));
        let query = hashed.query;
        for (namespace, hashing) in namespaces_of(index, query) {
            if matches!(query.prompt, Prompt::Tokens { .. }) {
                // Does nothing unless the namespace was created after the prompt was hashed.
                hashed.add_own(hashing);
                hashed.hash();
            }
            index.blocks.tree().follow(
                namespace,
                hashed.hashes(hashing),
                AtHole::Stop,
                self.add(Some(namespace), hashing),
            );
        }
        if self.all.is_empty() {
            let block_size = query.block_size.unwrap_or(1);
            let path = self.add(
                None,
                BlockHashing {
                    block_size,
                    scheme: HashScheme::default(),
                    without_extras: false,
                },
            );
            if let Prompt::EngineHashes(hashes) = query.prompt {
                index.blocks.engine_hashes().follow(
                    HashDomain::of(query.tenant, query.model),
                    hashes,
                    path,
                );
            }
        }
    }

    fn add(&mut self, namespace: Option<NamespaceId>, hashing: BlockHashing) -> &mut Path {
        let mut path = self.spare.pop().unwrap_or_default();
        let at = self.all.len();
        path.clear();
        self.all.push(Search {
            namespace,
            hashing,
            path,
            over_holes: false,
        });
        &mut self.all[at].path
    }
}

impl Search {
    pub(super) fn has_namespace(&self) -> bool {
        self.namespace.is_some()
    }

    /// Continues after blocks that no engine holds. Done once for all streams that may match there.
    pub(super) fn continue_over_holes(&mut self, index: &Index, hashed: &HashedQuery<'_>) {
        if !self.over_holes
            && let Some(namespace) = self.namespace
        {
            index.blocks.tree().follow(
                namespace,
                hashed.hashes(self.hashing),
                AtHole::Continue,
                &mut self.path,
            );
            self.over_holes = true;
        }
    }

    /// Returns true if one of `owners` holds blocks in the first `segments` segments of the path.
    pub(super) fn intersects(&self, index: &Index, owners: &OwnerSet, segments: usize) -> bool {
        let mut segment_owners = index
            .blocks
            .tree()
            .segments(&self.path)
            .take(segments)
            .filter_map(|(_, segment_owners)| segment_owners);
        segment_owners.any(|segment_owners| {
            owners
                .words()
                .iter()
                .any(|word| segment_owners.intersects(*word))
        })
    }
}
