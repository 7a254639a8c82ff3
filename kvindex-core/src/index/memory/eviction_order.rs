//! The order in which blocks are evicted: least recently stored first, and never before a block that follows them.
//!
//! A block is as young as its youngest descendant. So a system prompt stays for as long as anything is stored below it,
//! although engines announce it only once. Stores update the age of their own run only; ages are passed on to the
//! prefixes here, once per eviction.

use std::ops::Range;

use crate::hash::SequenceHash;
use crate::index::IndexReader;
use crate::index::memory::ancestors::Ancestors;
use crate::index::tree::search::BlockSearch;
use crate::index::tree::{NamespaceId, Run};

/// Consecutive blocks of a run.
#[derive(Debug)]
pub(crate) struct RunRange {
    pub(crate) run: u32,
    pub(crate) offsets: Range<u32>,
}

/// The first `len` blocks of a run.
#[derive(Debug, Clone, Copy)]
struct RunPrefix {
    run: u32,
    len: u32,
}

/// A run with its number.
type NumberedRun<'a> = (u32, &'a Run);

/// Returns all blocks of the namespaces selected by `filter`, in the order of eviction. Each range is evicted from its
/// end. O(runs × log runs + blocks).
pub(crate) fn eviction_order(reader: IndexReader<'_>, filter: impl Fn(NamespaceId) -> bool) -> Vec<RunRange> {
    let runs = reader.tree().runs().filter(|(_, run)| filter(NamespaceId(run.namespace_id)));
    let runs: Vec<NumberedRun<'_>> = runs.collect();
    let parents = find_parents(reader, &runs);
    // By run, the number of leading blocks that are in `order` already.
    let mut listed = vec![0; parents.len()];
    let mut order = Vec::with_capacity(runs.len());
    for whole in youngest_first(reader, &runs) {
        let path_start = order.len();
        let mut next = Some(whole);
        while let Some(RunPrefix { run, len }) = next.filter(|next| listed[next.run as usize] < next.len) {
            let start = std::mem::replace(&mut listed[run as usize], len);
            order.push(RunRange { run, offsets: start..len });
            next = parents[run as usize];
        }
        order[path_start..].reverse();
    }
    // So far every block is listed after its prefix.
    order.reverse();
    order
}

/// Sorts runs by age. Equal ages are ordered by content, because run numbers differ between replicas.
fn youngest_first(reader: IndexReader<'_>, runs: &[NumberedRun<'_>]) -> impl Iterator<Item = RunPrefix> {
    let with_age = |(number, run): &NumberedRun<'_>| {
        (reader.ages().age(*number), RunPrefix { run: *number, len: run.blocks.len() as u32 })
    };
    let content = |prefix: RunPrefix| {
        let run = reader.tree().run(prefix.run)?;
        Some((run.blocks.first(), reader.namespaces().get(NamespaceId(run.namespace_id))))
    };
    let mut by_age: Vec<(u32, RunPrefix)> = runs.iter().map(with_age).collect();
    by_age.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| content(a.1).cmp(&content(b.1))));
    by_age.into_iter().map(|(_, prefix)| prefix)
}

/// Returns, by run number, the blocks of another run that precede it. If the parent is not in the tree and queries
/// continue after missing blocks, these are all blocks of the run that contains the next known ancestor.
fn find_parents(reader: IndexReader<'_>, runs: &[NumberedRun<'_>]) -> Vec<Option<RunPrefix>> {
    let mut parents = vec![None; reader.tree().end() as usize];
    for level in 0..Ancestors::COUNT {
        let wanted = |(number, run): &NumberedRun<'_>| {
            let namespace_id = NamespaceId(run.namespace_id);
            let is_needed = level == 0 || reader.namespaces().has_holes(namespace_id);
            if !is_needed || parents[*number as usize].is_some() {
                return None;
            }
            Some((*number, namespace_id, reader.ancestors().of(*number).get(level)?))
        };
        let wanted: Vec<(u32, NamespaceId, SequenceHash)> = runs.iter().filter_map(wanted).collect();
        if wanted.is_empty() {
            break;
        }
        let mut search =
            BlockSearch::new(wanted.iter().map(|(_, namespace_id, hash)| (*namespace_id, *hash)));
        runs.iter().for_each(|(number, run)| search.scan(*number, run));
        for (number, namespace_id, hash) in wanted {
            parents[number as usize] = search.position(namespace_id, hash).and_then(|at| {
                let len =
                    if level == 0 { at.offset + 1 } else { reader.tree().run(at.run)?.blocks.len() as u32 };
                Some(RunPrefix { run: at.run, len })
            });
        }
    }
    parents
}
