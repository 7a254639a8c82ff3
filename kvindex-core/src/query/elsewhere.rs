//! Searches for a prompt's tokens where the query itself cannot match them: in the namespaces
//! (separate sets of blocks) of other LoRA adapters, and in the query's own namespace with the salt
//! and images left out. If a match is longer there, `explain` reports how those blocks differ from
//! the query.

use super::hashed::{HashedQuery, query_namespaces};
use super::prompt::{BlockHashing, Prompt, Query};
use crate::index::Index;
use crate::index::workers::stream::Stream;
use crate::namespace::Namespace;
use crate::tree::lengths::{AtHole, Candidates, Path};
use crate::tree::owner_set::OwnerSet;
use crate::tree::run::NamespaceId;

/// Maximum number of other namespaces to search.
const MAX_OTHER_NAMESPACES: usize = 64;

/// A namespace that may hold the same tokens under different hashes.
#[derive(Debug)]
pub(crate) struct OtherNamespace<'r> {
    namespace_id: NamespaceId,
    namespace: &'r Namespace,
    pub(super) hashing: BlockHashing,
}

/// Returns the other namespaces to search, sorted by adapter name. O(namespaces).
pub(super) fn other_namespaces<'r>(index: &'r Index, query: &Query<'_>) -> Vec<OtherNamespace<'r>> {
    let namespaces = index.blocks.namespaces();
    let has_extras = matches!(query.prompt, Prompt::Tokens { salt, items, .. } if salt.is_some() || !items.is_empty());
    let siblings = namespaces
        .iter()
        .map(|(_, namespace)| namespace)
        .filter(|namespace| is_sibling(namespace, query));
    let mut adapters: Vec<Option<&str>> = siblings
        .map(|namespace| namespace.lora.as_deref())
        .collect();
    adapters.sort_unstable();
    adapters.dedup();
    let own = has_extras.then_some((query.lora, true)).into_iter();
    let others = own
        .chain(adapters.into_iter().map(|lora| (lora, false)))
        .flat_map(|(lora, without_extras)| {
            query_namespaces(
                index,
                &Query {
                    lora,
                    ..query.clone()
                },
            )
            .map(move |(namespace_id, hashing)| {
                let hashing = BlockHashing {
                    without_extras,
                    ..hashing
                };
                OtherNamespace {
                    namespace_id,
                    namespace: &namespaces[namespace_id],
                    hashing,
                }
            })
        });
    others.take(MAX_OTHER_NAMESPACES).collect()
}

/// Returns, for each stream, a description of the first other namespace in which it has a longer
/// match than in the query's namespace; `None` if there is none.
pub(super) fn longer_match_elsewhere(
    index: &Index,
    hashed: &HashedQuery<'_>,
    others: &[OtherNamespace<'_>],
    streams: &[Option<(&Stream, usize)>],
) -> Vec<Option<String>> {
    let tree = index.blocks.tree();
    let mut path = Path::default();
    let mut found = vec![None; streams.len()];
    for OtherNamespace {
        namespace_id,
        namespace,
        hashing,
    } in others
    {
        path.clear();
        tree.follow(
            *namespace_id,
            hashed.hashes(*hashing),
            AtHole::Stop,
            &mut path,
        );
        for (found, stream) in found
            .iter_mut()
            .zip(streams)
            .filter(|(found, _)| found.is_none())
        {
            let Some((stream, tokens)) = stream.filter(|_| path.end() > 0) else {
                continue;
            };
            let owners: OwnerSet = stream.owners.iter().map(|owner| owner.number).collect();
            let candidates = owners.words().iter().map(|word| Candidates {
                streams: *word,
                owners: word.bits,
            });
            let mut longest = 0;
            tree.lengths(&path, &mut candidates.collect(), |blocks, _| {
                longest = blocks;
            });
            if longest * hashing.block_size as usize > tokens {
                *found = Some(difference(namespace, *hashing));
            }
        }
    }
    found
}

fn difference(namespace: &Namespace, hashing: BlockHashing) -> String {
    match &namespace.lora {
        _ if hashing.without_extras => "without this salt or these images".to_owned(),
        None => "without a LoRA adapter".to_owned(),
        Some(name) => format!("with LoRA adapter {name}"),
    }
}

/// Returns true for another adapter of the same tenant and model.
fn is_sibling(namespace: &Namespace, query: &Query<'_>) -> bool {
    *namespace.tenant == *query.tenant
        && *namespace.model == *query.model
        && namespace.lora.as_deref() != query.lora
}
