//! Step 2 of a query: selects streams by the query's filter, and the best ones by their match
//! lengths. A *word* is a 64-bit mask for sixteen streams.

use smallvec::SmallVec;

use super::answer::Length;
use super::prompt::Filter;
use crate::index::workers::Workers;
use crate::index::workers::models::{Attribute, Model, ModelWord};
use crate::index::workers::stream::STANDARD_TIERS;
use crate::tree::owner_set::{FIRST_TIER, LAST_TIER, OwnerSet, StreamNumber, Word};

/// Cost per stream of sorting by id, relative to testing one stream's bit.
const SORT_COST: usize = 8;

/// Returns the words of a model's streams, reduced to the streams and the tier that a filter
/// accepts. O(words × filter conditions + the filter's candidate workers).
pub(crate) fn selected<'a>(
    model: &'a Model,
    filter: &Filter<'_>,
) -> impl Iterator<Item = ModelWord> + use<'a> {
    let labels = filter
        .labels
        .iter()
        .map(|(key, value)| Attribute::Label(*key, *value));
    let single = [
        filter.role.map(Attribute::role),
        filter.pd_group.map(Attribute::PdGroup),
    ];
    let mut words = model.words();
    let mut required = SmallVec::<[&OwnerSet; 4]>::new();
    single
        .into_iter()
        .flatten()
        .chain(labels)
        .for_each(|attribute| match model.with(attribute) {
            Some(streams) => required.push(streams),
            None => words = &[],
        });
    let candidates = (!filter.candidates.is_empty()).then(|| {
        let named = filter
            .candidates
            .iter()
            .filter_map(|name| model.with(Attribute::Name(name)));
        let mut all = OwnerSet::default();
        all.extend(named.flat_map(OwnerSet::words).copied());
        all
    });
    let tiers = counted_tiers(filter);
    words.iter().filter_map(move |word| {
        let index = word.streams.index;
        let sets = required.iter().copied().chain(&candidates);
        let bits = sets.fold(word.streams.bits, |bits, set| bits & set.bits(index));
        (bits != 0).then_some(ModelWord {
            streams: Word { index, bits },
            owners: word.owners & bits & tiers,
            whole_chunks: word.whole_chunks & bits,
            by_layout: word.by_layout & bits,
            alone: word.alone & bits,
        })
    })
}

/// Returns the tiers whose blocks count for a filter, as a mask for the sixteen streams of a word.
pub(super) fn counted_tiers(filter: &Filter<'_>) -> u64 {
    let Some(name) = filter.tier else {
        return u64::MAX;
    };
    STANDARD_TIERS
        .iter()
        .position(|tier| tier.name() == name)
        .map_or(0, |tier_number| FIRST_TIER << tier_number)
}

/// Which streams [`best_streams`] returns.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cutoff {
    /// Maximum number of streams.
    pub(super) top_k: usize,
    /// Streams whose match has fewer tokens are left out.
    pub(super) min_tokens: usize,
    /// Streams whose match has fewer blocks are left out.
    pub(super) min_blocks: usize,
}

/// Fills `best` with the best streams of a shard, best first, each with its length. `lengths` must
/// be in ascending order. O(words + √(top_k × streams)) on average.
pub(super) fn best_streams(
    workers: &Workers,
    model: &Model,
    lengths: &[Length],
    cutoff: Cutoff,
    best: &mut Vec<(StreamNumber, Length)>,
) {
    best.clear();
    let counts = |length: &&Length| length.blocks as usize >= cutoff.min_blocks;
    for tied in lengths
        .chunk_by(|one, next| one.tokens == next.tokens)
        .rev()
    {
        let start = best.len();
        let wanted = cutoff.top_k - best.len();
        if wanted == 0 || (tied[0].tokens as usize) < cutoff.min_tokens {
            return;
        }
        let sizes = tied
            .iter()
            .filter(counts)
            .map(|length| (length.tiers.bits & LAST_TIER).count_ones());
        let count = sizes.sum::<u32>() as usize;
        let wanted = wanted.min(count);
        // Break ties by stream id. If few streams tie, sort them. If many do, such as all that hold
        // a system prompt, scanning the model's presorted streams finds enough of them quickly.
        if count * count * SORT_COST <= wanted * model.ordered().len() {
            let streams = |length: &Length| {
                length
                    .tiers
                    .stream_numbers(LAST_TIER)
                    .zip(std::iter::repeat(*length))
            };
            best.extend(tied.iter().filter(counts).flat_map(streams));
            best[start..]
                .sort_unstable_by_key(|(stream_number, _)| workers.stream_id(*stream_number));
            best.truncate(start + wanted);
        } else {
            let with_length = |stream_number: &StreamNumber| {
                let Word { index, bits } = stream_number.word();
                let from = tied.partition_point(|length| length.tiers.index < index);
                let mut same_word = tied[from..]
                    .iter()
                    .take_while(|length| length.tiers.index == index)
                    .filter(counts);
                Some((
                    *stream_number,
                    *same_word.find(|length| length.tiers.bits & bits & LAST_TIER != 0)?,
                ))
            };
            best.extend(model.ordered().iter().filter_map(with_length).take(wanted));
        }
    }
}
