//! Finds the first difference between two chains, at every offset and with every kind of segment
//! border.

use super::*;

#[test]
fn first_difference_is_found_at_every_offset() {
    let block = |i: u64| SequenceHash(1000 + i);
    for borders in [
        vec![],
        vec![1],
        vec![4],
        vec![4, 5, 11],
        (1..20).collect::<Vec<u32>>(),
    ] {
        let mut run = Run {
            blocks: (0..20).map(block).collect(),
            ..Run::default()
        };
        run.owners.insert(0..20, OwnerNumber(0));
        for (border, owner) in borders.iter().zip(1..) {
            run.owners.insert(*border..20, OwnerNumber(owner));
        }
        assert_eq!(run.owners.segments().len(), borders.len() + 1);
        for (offset, common, len) in
            (0..20).flat_map(|o| (0..24).flat_map(move |p| (1..24).map(move |n| (o, p, n))))
        {
            let query = |i: u64| {
                if i < common {
                    block(offset + i)
                } else {
                    SequenceHash(i)
                }
            };
            let query: Vec<SequenceHash> = (0..len).map(query).collect();
            let expected = common.min(len).min(20 - offset) as usize;
            assert_eq!(
                run.match_len(offset as usize, &query),
                expected,
                "{borders:?} {offset} {common} {len}"
            );
        }
    }
}
