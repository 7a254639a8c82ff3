//! Runs one case from its first message to its last checkpoint, with every query in every form and
//! view.

use kvindex_core::{IndexLimits, KvIndex};
use kvindex_emulator::recording::{Checkpoint, Recording, Truth};

use super::ask::{RecordedQuery, View, Way};
use super::cases_dir;
use super::page::Row;
use super::replay::{Replayed, Setting};
use super::score::Score;

/// Replays a case and runs all its queries. Returns one row for each view.
pub(super) fn replay(case: &str, setting: Setting) -> Vec<(View, Row)> {
    let path = cases_dir().join(case);
    let recording = Recording::open(&path).unwrap();
    let mut engines = Replayed::new(&recording.header, setting);
    let mut scores = Vec::new();
    let mut pos = 0;
    for checkpoint in Truth::open(&path).unwrap() {
        let checkpoint = checkpoint.unwrap();
        for record in &recording.records[pos..checkpoint.pos] {
            engines.apply(record);
        }
        pos = checkpoint.pos;
        engines.index.internal().check_invariants().unwrap();
        let restored = (checkpoint.checkpoint % 16 == 0).then(|| restored(&engines.index));
        for place in 0..checkpoint.queries.len() {
            ask_all(
                &recording,
                &engines,
                &checkpoint,
                place,
                restored.as_ref(),
                &mut scores,
            );
        }
    }
    rows(scores)
}

/// Returns the index after a snapshot and restore.
fn restored(index: &KvIndex) -> KvIndex {
    let restored = KvIndex::restore(&index.snapshot(), IndexLimits::default()).unwrap();
    assert_eq!(restored.internal().digest(), index.internal().digest());
    assert_eq!(
        restored.internal().layout_digest(),
        index.internal().layout_digest()
    );
    restored
}

type Scores = Vec<((View, Way), Score)>;

/// Runs one query for every engine, in every form and view. `restored` must return the same
/// answers.
fn ask_all(
    recording: &Recording,
    engines: &Replayed,
    checkpoint: &Checkpoint,
    place: usize,
    restored: Option<&KvIndex>,
    scores: &mut Scores,
) {
    let header = &recording.header;
    let query = &checkpoint.queries[place];
    for (engine, truth) in query.engines.iter().enumerate() {
        let recorded = RecordedQuery {
            header,
            engine,
            query,
        };
        let stream = engines.stream(engine);
        let ways = |view: &View| [(*view, Way::Tokens), (*view, Way::Hashes)];
        for (view, way) in View::for_answer(truth).iter().flat_map(ways) {
            let Some(ours) = recorded.ask(way, view, &engines.index, stream) else {
                continue;
            };
            if let Some(restored) = restored {
                let before = recorded.matches(way, view, &engines.index, stream);
                assert_eq!(recorded.matches(way, view, restored, stream), before);
            }
            let theirs = view.expected(truth, header, engine);
            let found = scores
                .iter()
                .position(|(of, _)| *of == (view, way))
                .unwrap_or_else(|| {
                    scores.push(((view, way), Score::default()));
                    scores.len() - 1
                });
            scores[found].1.add(ours, theirs, || {
                let Checkpoint {
                    checkpoint, label, ..
                } = checkpoint;
                let worker = &stream.worker;
                format!(
                    "checkpoint {checkpoint} ({label}), query {place}, {worker}, {way:?} {view:?}"
                )
            });
        }
    }
}

fn rows(scores: Scores) -> Vec<(View, Row)> {
    let mut rows: Vec<(View, Row)> = Vec::new();
    for ((view, way), score) in scores {
        match way {
            Way::Tokens => rows.push((
                view,
                Row {
                    tokens: score,
                    hashes: None,
                },
            )),
            Way::Hashes => rows
                .iter_mut()
                .filter(|(of, _)| *of == view)
                .for_each(|(_, row)| {
                    row.hashes = Some(score.clone());
                }),
        }
    }
    rows
}
