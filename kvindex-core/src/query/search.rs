//! The search for a prompt in one shard's prefix tree, within one *namespace*: a combination of
//! tenant, model, LoRA adapter, block size and hash scheme.

use super::hashed::{HashedQuery, query_namespaces};
use super::prompt::{BlockHashing, Prompt};
use crate::hash::HashScheme;
use crate::index::Index;
use crate::index::engine_hashes::HashDomain;
use crate::tree::lengths::{AtHole, Path};
use crate::tree::run::NamespaceId;

/// The path of a prompt's blocks through one namespace.
#[derive(Debug)]
pub(super) struct Search {
    /// The searched namespace; `None` for a query by engine hashes, or if the shard has no
    /// namespace for the prompt.
    namespace: Option<NamespaceId>,
    pub(super) hashing: BlockHashing,
    pub(super) path: Path,
    /// Longest hole that the path may skip, in blocks. A hole is a stretch of blocks that no engine
    /// holds.
    pub(super) longest_hole: usize,
}

/// The searches of one query in one shard. Their memory is reused.
#[derive(Debug, Default)]
pub(super) struct Searches {
    pub(super) all: Vec<Search>,
    spare: Vec<Path>,
}

impl Searches {
    /// Looks up the prompt in every namespace that may hold it. Always creates at least one search.
    pub(super) fn start(&mut self, index: &Index, hashed: &mut HashedQuery<'_>) {
        self.spare
            .extend(self.all.drain(..).map(|search| search.path));
        let query = hashed.query;
        for (namespace, hashing) in query_namespaces(index, query) {
            if matches!(query.prompt, Prompt::Tokens { .. }) {
                // Hash the prompt for this namespace. This does nothing unless the namespace was
                // created after the query first hashed its prompt.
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
                    HashDomain::new(query.tenant, query.model),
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
            longest_hole: 0,
        });
        &mut self.all[at].path
    }
}

impl Search {
    pub(super) fn has_namespace(&self) -> bool {
        self.namespace.is_some()
    }

    /// Extends the path past holes of up to `longest_hole` blocks that no engine holds.
    pub(super) fn skip_holes(
        &mut self,
        index: &Index,
        hashed: &HashedQuery<'_>,
        longest_hole: usize,
    ) {
        if longest_hole > self.longest_hole
            && let Some(namespace) = self.namespace
        {
            index.blocks.tree().follow(
                namespace,
                hashed.hashes(self.hashing),
                AtHole::SkipUpTo(longest_hole),
                &mut self.path,
            );
            self.longest_hole = longest_hole;
        }
    }
}
