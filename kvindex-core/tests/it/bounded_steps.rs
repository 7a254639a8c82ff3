//! The cost of a single step of a command does not grow with the index, whatever an engine sends.
//! This matters because a writer locks the index for one step at a time. The test applies random
//! hostile commands next to many runs of other workers, and counts the runs and owners visited per
//! step.

use kvindex_core::Command;
use kvindex_core::internal::visits;

use crate::history::Dice;
use crate::hostile::{HOSTILE, crowded, next, spec, stream};
use crate::rig::Feed;

/// Runs of the other workers.
const OTHERS: u64 = 200_000;
/// Maximum number of runs and owners visited per step: a thousand blocks, each searched for among
/// 64 owners, twice on offload tiers.
const MOST: u64 = 150_000;

#[test]
fn cost_of_a_single_step_is_bounded() {
    let index = crowded(OTHERS);
    let others = index.internal().digest();
    let mut worst = 0;
    for seed in kvindex_testkit::seeds(8, 40) {
        let mut dice = Dice::new(seed);
        index.feed(&Command::register(spec(HOSTILE)));
        for at in 0..12 {
            let command = next(&index, &mut |below| dice.below(below));
            let _ = visits::take_most_per_lock();
            index.feed(&command);
            let visited = visits::take_most_per_lock();
            assert!(
                visited <= MOST,
                "{visited} runs and owners in one step of command {at}, seed {seed}"
            );
            worst = worst.max(visited);
        }
    }
    println!("at most {worst} runs and owners in one step");
    assert!(worst > 0 || !cfg!(debug_assertions), "nothing was counted");
    index.internal().check_invariants().unwrap();
    for command in [
        Command::Unregister {
            worker: stream(HOSTILE).worker,
        },
        Command::register(spec(HOSTILE)),
    ] {
        index.feed(&command);
    }
    index.internal().check_invariants().unwrap();
    assert_eq!(
        index.internal().digest(),
        others,
        "only the hostile worker's blocks are removed"
    );
}
