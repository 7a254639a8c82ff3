//! The table against a plain map, and the bounds on its work and memory.

use super::*;
use proptest::prelude::*;
use std::cell::Cell;
use std::collections::BTreeMap;

/// Returns keys that differ only in their high bits or only in their low bits.
fn test_key(number: u64) -> u64 {
    if number.is_multiple_of(2) {
        number << 20
    } else {
        number
    }
}

#[test]
fn behaves_like_a_map() {
    kvindex_testkit::print_seed();
    let mut table = NumberTable::default();
    let mut model = BTreeMap::new();
    let mut x = 3u64;
    for step in 0..400_000 {
        x = x
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        // Grow the table first, then shrink it.
        let number = (x >> 33) % if step < 200_000 { 20_000 } else { 50 } * 3_000_017;
        let key = test_key(number);
        assert_eq!(table.find(key, test_key), model.get(&key).copied());
        if model.remove(&key).is_some() {
            table.remove(key, number, test_key);
        } else {
            assert!(table.insert(key, number, test_key));
            assert!(!table.insert(key, number, test_key));
            model.insert(key, number);
        }
        assert_eq!(table.len(), model.len());
    }
    for (key, number) in model {
        table.remove(key, number, test_key);
    }
    assert_eq!((table.len(), table.heap_bytes()), (0, 0));
}

/// Number of different keys in [`operations`]. They fill three parts.
const KEYS: u64 = 10_000;

/// Returns the key of a number. Numbers that differ only in their upper bits have the same key.
fn key_of(number: u64) -> u64 {
    test_key(number & u64::from(u32::MAX))
}

#[derive(Debug, Clone)]
enum Operation {
    InsertAll(Range<u64>),
    RemoveAll(Range<u64>),
    /// Gives the keys of these numbers other upper bits.
    Renumber(Range<u64>),
}

fn operations() -> impl Strategy<Value = Vec<Operation>> {
    let upper_bits = prop_oneof![3 => Just(0), 1 => Just(u64::from(HIGH_BITS))];
    let numbers =
        (upper_bits, 0..KEYS, prop_oneof![0..100u64, 0..KEYS]).prop_map(|(upper, first, len)| {
            (upper << 32) + first..(upper << 32) + KEYS.min(first + len)
        });
    let operation = prop_oneof![
        4 => numbers.clone().prop_map(Operation::InsertAll),
        3 => numbers.clone().prop_map(Operation::RemoveAll),
        1 => numbers.prop_map(Operation::Renumber),
    ];
    prop::collection::vec(operation, 1..30)
}

/// Checks that each bucket's overflow count and filter describe exactly the numbers that passed it.
fn assert_overflow_is_exact(table: &NumberTable) {
    for part in &table.parts {
        let mut passed = vec![0; part.buckets.len()];
        for (index, bucket) in part.buckets.iter().enumerate() {
            for slot in 0..bucket.len.into() {
                let mut at = part.home(table.hasher.hash_one(key_of(bucket.number(slot))));
                while at != index {
                    passed[at] += 1;
                    at = part.next(at);
                }
            }
        }
        for (bucket, passed) in part.buckets.iter().zip(passed) {
            assert_eq!(bucket.overflow_count, passed);
            assert_eq!(bucket.overflow_filter == 0, passed == 0);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn batches_behave_like_a_map(operations in operations()) {
        let mut table = NumberTable::default();
        let mut model = BTreeMap::new();
        for operation in operations {
            match operation {
                Operation::InsertAll(numbers) => {
                    let new = numbers.clone().take_while(|number| !model.contains_key(&key_of(*number)));
                    let new: Vec<_> = new.map(|number| (key_of(number), number)).collect();
                    prop_assert_eq!(table.insert_all(numbers, key_of, key_of), new.len());
                    model.extend(new);
                }
                Operation::RemoveAll(numbers) => {
                    table.remove_all(numbers.clone(), key_of, key_of);
                    model.retain(|_, number| !numbers.contains(number));
                }
                Operation::Renumber(numbers) => {
                    for (key, number) in model.iter_mut().filter(|(_, number)| numbers.contains(number)) {
                        let other = *number ^ u64::from(HIGH_BITS) << 32;
                        table.renumber(*key, *number, other);
                        *number = other;
                    }
                }
            }
            prop_assert_eq!(table.len(), model.len());
            prop_assert_eq!(table.bytes, table.parts.iter().map(Part::heap_bytes).sum::<usize>());
            assert_overflow_is_exact(&table);
            for key in (0..KEYS).map(key_of) {
                prop_assert_eq!(table.find(key, key_of), model.get(&key).copied());
            }
        }
    }
}

/// A seed hides the hashes from engines. Even so, equal ones must only make a part slower.
#[test]
fn numbers_with_equal_hashes_are_found_and_removed() {
    const NUMBERS: u64 = 400;
    let mut part = Part::with_capacity(NUMBERS as usize);
    // This hash selects the last bucket, so the numbers wrap around, and saturate its count.
    let hash = u64::MAX;
    (0..NUMBERS).for_each(|number| part.add(hash, number));
    for number in 0..NUMBERS {
        assert!(part.remove(hash, number), "{number}");
        assert!(part.find(hash, |other| other == number).is_none());
    }
    assert_eq!(part.len, 0);
}

#[test]
fn patterned_keys_need_few_comparisons_and_no_more_memory() {
    kvindex_testkit::print_seed();
    const NUMBERS: u64 = 20_000;
    let patterns: [fn(u64) -> u64; 4] = [
        |number| number << 44,
        |number| number << 16,
        u64::reverse_bits,
        |number| number * 0x1_0000_0001,
    ];
    for pattern in patterns {
        let mut table = NumberTable::default();
        table.insert_all(0..NUMBERS, pattern, pattern);
        let compared = Cell::new(0);
        let counted = |number| {
            compared.set(compared.get() + 1);
            pattern(number)
        };
        for number in NUMBERS..2 * NUMBERS {
            assert_eq!(table.find(pattern(number), counted), None);
        }
        assert!(compared.get() < NUMBERS / 100, "{compared:?}");
        assert!(table.heap_bytes() < 12 * NUMBERS as usize);
    }
}

#[test]
fn single_changes_move_few_numbers() {
    kvindex_testkit::print_seed();
    const NUMBERS: u64 = 200_000;
    let mut table = NumberTable::default();
    let asked = Cell::new(0);
    let counted = |number| {
        asked.set(asked.get() + 1);
        number
    };
    let mut most = 0;
    let mut all = 0;
    for number in 0..NUMBERS {
        table.insert(number, number, counted);
        most = most.max(asked.get());
        all += asked.take();
    }
    assert!(
        (PART_LEN..5 * PART_LEN).contains(&most),
        "{most} moved by one of {NUMBERS}"
    );
    assert!(all < 4 * NUMBERS as usize, "{all} moved by all");
    for number in 0..NUMBERS {
        table.remove(number, number, counted);
        most = most.max(asked.take());
    }
    assert!(most < 5 * PART_LEN, "{most} moved by one of {NUMBERS}");
}

/// Regression test: at 4,096 numbers, every second change split or merged the table.
#[test]
fn table_of_nearly_constant_size_is_not_rebuilt() {
    kvindex_testkit::print_seed();
    let mut table = NumberTable::default();
    for number in 0..5 * PART_LEN as u64 {
        table.insert(number, number, |number| number);
        let parts = table.parts.len();
        let newest = number.saturating_sub(2)..=number;
        newest
            .clone()
            .for_each(|number| table.remove(number, number, |number| number));
        assert!(
            number < 3 || table.parts.len() == parts,
            "merged at {} numbers",
            table.len()
        );
        newest.for_each(|number| assert!(table.insert(number, number, |number| number)));
    }
}

#[test]
fn growing_table_takes_less_than_eleven_bytes_per_number() {
    kvindex_testkit::print_seed();
    let mut table = NumberTable::default();
    for number in 0..300_000 {
        table.insert(test_key(number), number, test_key);
        let len = table.len();
        let bytes = table.heap_bytes();
        assert!(
            len < 100_000 || bytes < 11 * len,
            "{bytes} bytes for {len} numbers"
        );
    }
    assert_eq!(
        table.bytes,
        table.parts.iter().map(Part::heap_bytes).sum::<usize>()
    );
}

#[test]
fn numbers_can_be_replaced_by_larger_ones() {
    kvindex_testkit::print_seed();
    const LARGE: u64 = 1 << (NUMBER_BITS - 1);
    let mut table = NumberTable::default();
    let key_of = |number| number % LARGE;
    for key in 0..20_000 {
        table.insert(key, key, key_of);
        if key % 1000 == 999 {
            table.renumber(key - 500, key - 500, LARGE + key - 500);
        }
    }
    for key in 0..20_000 {
        assert_eq!(
            table.find(key, key_of),
            Some(if key % 1000 == 499 { LARGE + key } else { key })
        );
    }
}
