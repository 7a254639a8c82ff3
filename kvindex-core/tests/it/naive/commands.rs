//! Converts the steps of a history to commands.

use kvindex_core::command::{Batch, Change, GapPolicy, StreamEvents};
use kvindex_core::ids::{Generation, Registration};
use kvindex_core::{BatchSeq, Command, StreamId};

use super::fleet::Fleet;
use super::history::FleetStep;

impl FleetStep {
    /// Returns the step as a command that continues the applied state; `None` for a fork and an
    /// eviction. `progress` returns the generation and the last applied batch of a stream.
    pub(crate) fn command(
        &self,
        fleet: &Fleet,
        progress: impl Fn(&StreamId) -> Option<(Generation, Option<BatchSeq>)>,
    ) -> Option<Command> {
        let streams = &fleet.streams;
        let progress = |stream: usize| progress(&streams[stream]).unwrap_or_default();
        let next = |stream: usize| progress(stream).1.map_or(0, |applied| applied.0 + 1);
        let events = |stream: usize, generation, seq: u64, batches: &[Vec<Change>]| {
            let batch = |(seq, changes): (u64, &Vec<Change>)| {
                Batch::new(BatchSeq(seq), changes.clone().into())
            };
            let batches = (seq..).zip(batches).map(batch).collect();
            Command::Events(
                StreamEvents::new(streams[stream].clone(), generation, batches).with_at_ms(5),
            )
        };
        Some(match self {
            FleetStep::Batches(stream, batches) => {
                events(*stream, progress(*stream).0, next(*stream), batches)
            }
            FleetStep::Again {
                stream,
                back,
                changes,
            } => {
                let (generation, applied) = progress(*stream);
                let seq = applied.map_or(0, |applied| applied.0.saturating_sub(*back));
                events(*stream, generation, seq, std::slice::from_ref(changes))
            }
            FleetStep::Stale { stream, changes } => {
                let before = Generation(progress(*stream).0.0.checked_sub(1)?);
                events(
                    *stream,
                    before,
                    next(*stream),
                    std::slice::from_ref(changes),
                )
            }
            FleetStep::Restart { stream, first } => {
                let generation = Generation(progress(*stream).0.0 + 1);
                match first {
                    Some(first) => events(*stream, generation, 0, std::slice::from_ref(first)),
                    None => {
                        let stream = streams[*stream].clone();
                        let registration = Registration::default();
                        Command::NewGeneration {
                            stream,
                            generation,
                            at_ms: 6,
                            registration,
                        }
                    }
                }
            }
            FleetStep::Gap {
                stream,
                lost,
                purge,
            } => {
                let generation = progress(*stream).0;
                let next = next(*stream);
                let first = BatchSeq(if *lost == 0 {
                    next.saturating_sub(1)
                } else {
                    next
                });
                let last = BatchSeq(first.0 + lost.saturating_sub(1));
                let policy = if *purge {
                    GapPolicy::Purge
                } else {
                    GapPolicy::KeepAsSuspect
                };
                let stream = streams[*stream].clone();
                let registration = Registration::default();
                Command::Gap {
                    stream,
                    generation,
                    first,
                    last,
                    policy,
                    at_ms: 7,
                    registration,
                }
            }
            FleetStep::Register(spec) => Command::Register(spec.clone(), Registration::default()),
            FleetStep::Unregister(worker) => Command::Unregister {
                worker: worker.clone(),
            },
            FleetStep::Clear(stream) => Command::Clear {
                stream: streams[*stream].clone(),
                at_ms: 7,
            },
            FleetStep::Evict { .. } | FleetStep::Fork => return None,
        })
    }
}
