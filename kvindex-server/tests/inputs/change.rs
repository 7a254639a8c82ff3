//! Random mutations of valid inputs. Most results are almost valid, which is where parsers have
//! bugs.

/// Seeded random numbers (SplitMix64).
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, end: usize) -> usize {
        (self.next() % end.max(1) as u64) as usize
    }
}

/// Boundary values of lengths and numbers, as bytes and as text.
const EDGES: [&[u8]; 16] = [
    b"\x00",
    b"\xff",
    b"\x7f",
    b"\x80",
    b"\xff\xff\xff\xff",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    b"\xdd\xff\xff\xff\xff",
    b"\xdf\xff\xff\xff\xff",
    b"\xc6\xff\xff\xff\xff",
    b"-1",
    b"18446744073709551616",
    b"1e400",
    b"null",
    b"[[[[[[[[",
    b"\"\\u0000\"",
    b"\xed\xa0\x80",
];

/// Creates an input from one or two seeds.
pub(crate) fn create_input(random: &mut Random, seeds: &[Vec<u8>], input: &mut Vec<u8>) {
    input.clear();
    input.extend_from_slice(&seeds[random.below(seeds.len())]);
    // One or two mutations keep most of the input valid; a quarter of the inputs gets up to 16.
    let mutations = if random.below(4) == 0 {
        1 + random.below(16)
    } else {
        1 + random.below(2)
    };
    for _ in 0..mutations {
        mutate(random, seeds, input);
    }
}

fn mutate(random: &mut Random, seeds: &[Vec<u8>], input: &mut Vec<u8>) {
    let at = random.below(input.len() + 1);
    let end = (at + 1 + random.below(12)).min(input.len());
    match random.below(8) {
        0 if at < input.len() => input[at] ^= 1 << random.below(8),
        1 if at < input.len() => input[at] = random.next() as u8,
        2 => drop(input.drain(at..end.max(at))),
        3 => {
            let edge = EDGES[random.below(EDGES.len())];
            input.splice(at..at, edge.iter().copied());
        }
        4 => {
            let edge = EDGES[random.below(EDGES.len())];
            input.splice(at..end.max(at), edge.iter().copied());
        }
        5 => {
            let again: Vec<u8> = input[at..end.max(at)].to_vec();
            input.splice(at..at, again);
        }
        6 => {
            // A piece of a random seed, possibly the same one.
            let other = &seeds[random.below(seeds.len())];
            let from = random.below(other.len() + 1);
            let to = (from + random.below(64)).min(other.len());
            input.splice(at..end.max(at), other[from..to].iter().copied());
        }
        _ if at > 0 && random.below(4) == 0 => input.truncate(at),
        _ => {
            let bytes = random.next().to_le_bytes();
            input.splice(at..at, bytes.into_iter().take(1 + random.below(8)));
        }
    }
}
