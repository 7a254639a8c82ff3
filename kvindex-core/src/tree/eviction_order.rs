//! The order in which blocks are evicted: least recently stored first, and never before a block
//! that follows them.
//!
//! A block is as young as its youngest descendant. So a system prompt stays for as long as anything
//! is stored below it, although engines announce it only once. A store event updates only the age
//! of the run that it stores into; this module propagates ages to the prefixes, once per eviction.
//!
//! If a store refreshed only its run and that run's parent, the system prompt would become the
//! oldest run. If it refreshed all ancestors, the cost of an event would grow with the depth of the
//! tree.
//!
//! # Exceptions
//!
//! A prefix can still be evicted before a block below it:
//!
//! - The block is stored after the plan was made. The result is the same as if it had arrived after
//!   the eviction.
//! - The block has no known position. Such blocks are evicted first, in no useful order.
//! - A tier stores chunks, prompts diverge three or more times within one chunk, and the device has
//!   removed all of them.
//!
//! A hybrid model matches only up to a remaining state or window. Full-attention blocks after that
//! stay until they are the oldest.

use super::PrefixTree;
use super::ancestors::Ancestors;
use super::run::{NamespaceId, Position, Run, RunRange};
use super::search::BlockSearch;
use crate::hash::SequenceHash;

/// A namespace whose blocks may be evicted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EvictedNamespace {
    /// The namespace's position in an ordering that is the same on every replica.
    pub(crate) rank: usize,
    /// Whether any engine's cache in the namespace can use blocks that follow a missing block.
    pub(crate) has_holes: bool,
}

/// The first `len` blocks of a run.
#[derive(Debug, Clone, Copy)]
struct RunPrefix {
    run: u32,
    len: u32,
}

/// A run with its number and its namespace.
type NumberedRun<'a> = (u32, &'a Run, EvictedNamespace);

/// Returns all blocks of the namespaces that `select` returns, in the order of eviction. Each range
/// is evicted from its end. O(runs × log runs + blocks).
pub(crate) fn eviction_order(
    tree: &PrefixTree,
    select: impl Fn(NamespaceId) -> Option<EvictedNamespace>,
) -> Vec<RunRange> {
    let runs = tree
        .runs()
        .filter_map(|(number, run)| Some((number, run, select(run.namespace)?)));
    let runs: Vec<NumberedRun<'_>> = runs.collect();
    let parents = find_parents(tree, &runs);
    // The number of each run's leading blocks that are already in `order`, indexed by run number.
    let mut listed = vec![0; parents.len()];
    let mut order = Vec::with_capacity(runs.len());
    for whole in youngest_first(tree, &runs) {
        let path_start = order.len();
        let mut next = Some(whole);
        while let Some(RunPrefix { run, len }) =
            next.filter(|next| listed[next.run as usize] < next.len)
        {
            let start = std::mem::replace(&mut listed[run as usize], len);
            order.push(RunRange::new(run, start..len));
            next = parents[run as usize];
        }
        order[path_start..].reverse();
    }
    // Each block is listed after its prefix, but must be evicted before it.
    order.reverse();
    order
}

/// Sorts runs by age, youngest first. Ties are broken by content, because run numbers differ
/// between replicas.
fn youngest_first(tree: &PrefixTree, runs: &[NumberedRun<'_>]) -> impl Iterator<Item = RunPrefix> {
    let with_key = |(number, run, namespace): &NumberedRun<'_>| {
        let whole = RunPrefix {
            run: *number,
            len: run.blocks.len() as u32,
        };
        ((tree.age(*number), run.blocks[0], namespace.rank), whole)
    };
    let mut by_age: Vec<_> = runs.iter().map(with_key).collect();
    by_age.sort_unstable_by_key(|(key, _)| *key);
    by_age.into_iter().map(|(_, prefix)| prefix)
}

/// Returns, indexed by run number, the blocks that directly precede each run: the run that contains
/// its parent block, up to and including that block. If the parent is not in the tree and queries
/// can skip missing blocks, falls back to the whole run that contains the nearest known ancestor.
fn find_parents(tree: &PrefixTree, runs: &[NumberedRun<'_>]) -> Vec<Option<RunPrefix>> {
    let mut parents = vec![None; tree.run_number_limit() as usize];
    for distance in 0..Ancestors::COUNT {
        let wanted = |(number, run, namespace): &NumberedRun<'_>| {
            let is_needed = distance == 0 || namespace.has_holes;
            if !is_needed || parents[*number as usize].is_some() {
                return None;
            }
            Some((
                *number,
                run.namespace,
                tree.ancestors(*number).get(distance)?,
            ))
        };
        let wanted: Vec<(u32, NamespaceId, SequenceHash)> =
            runs.iter().filter_map(wanted).collect();
        if wanted.is_empty() {
            break;
        }
        let mut search = BlockSearch::new(wanted.iter().map(|(_, _, hash)| *hash));
        runs.iter().for_each(|(number, run, _)| {
            search.scan(
                Position {
                    run: *number,
                    offset: 0,
                },
                run,
            );
        });
        for (number, namespace, hash) in wanted {
            parents[number as usize] = search.position(namespace, hash).map(|at| {
                let len = if distance == 0 {
                    at.offset + 1
                } else {
                    tree.run(at.run).blocks.len() as u32
                };
                RunPrefix { run: at.run, len }
            });
        }
    }
    parents
}
