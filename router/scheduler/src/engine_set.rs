//! Dense engine ids, and bit sets of them.

/// Identifies one data-parallel rank of an engine: one cache and one queue.
///
/// [`Scheduler::add_engine`](crate::Scheduler::add_engine) hands out the numbers, from 0 upwards.
/// They mean nothing to another scheduler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EngineId(pub u32);

impl EngineId {
    /// Returns the number as a position in a table.
    #[must_use]
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

const WORD_BITS: usize = u64::BITS as usize;

/// A set of engines. It takes one bit for each number up to its highest.
#[derive(Debug, Clone, Default)]
pub struct EngineSet {
    words: Vec<u64>,
}

impl EngineSet {
    /// Adds an engine.
    #[inline]
    pub fn insert(&mut self, engine: EngineId) {
        let word = engine.index() / WORD_BITS;
        if word >= self.words.len() {
            self.words.resize(word + 1, 0);
        }
        self.words[word] |= bit_mask(engine);
    }

    /// Removes an engine.
    pub fn remove(&mut self, engine: EngineId) {
        if let Some(word) = self.words.get_mut(engine.index() / WORD_BITS) {
            *word &= !bit_mask(engine);
        }
    }

    /// Returns true if the engine is in the set.
    #[inline]
    #[must_use]
    pub fn contains(&self, engine: EngineId) -> bool {
        self.word(engine.index() / WORD_BITS) & bit_mask(engine) != 0
    }

    /// Returns the number of engines.
    #[must_use]
    pub fn len(&self) -> usize {
        let counts = self.words.iter().map(|word| word.count_ones() as usize);
        counts.sum()
    }

    /// Returns true if the set has no engine.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0)
    }

    /// Returns the engines in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = EngineId> + Clone + '_ {
        let numbered = self.words.iter().zip(0..);
        numbered.flat_map(|(word, number)| Bits {
            left: *word,
            first: number * u64::BITS,
        })
    }

    /// Returns the engines that are in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        self.combine(other, |own, other| own | other)
    }

    /// Returns the engines that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        self.combine(other, |own, other| own & other)
    }

    /// Returns the engines that are not in `other`.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        self.combine(other, |own, other| own & !other)
    }

    /// Returns true if an engine is in both sets.
    #[must_use]
    pub fn intersects(&self, other: &Self) -> bool {
        let mut pairs = self.words.iter().zip(&other.words);
        pairs.any(|(own, other)| own & other != 0)
    }

    /// Returns the engines that are in both sets, without allocating.
    pub(crate) fn common_with<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = EngineId> + 'a {
        let pairs = self.words.iter().zip(&other.words).zip(0..);
        pairs.flat_map(|((own, other), number)| Bits {
            left: own & other,
            first: number * u64::BITS,
        })
    }

    pub(crate) fn first(&self) -> Option<EngineId> {
        self.iter().next()
    }

    /// Returns the first engine, and every `step`th after it. Skips whole words at once.
    pub(crate) fn every(&self, step: usize) -> Vec<EngineId> {
        let mut picked = Vec::new();
        let mut to_skip = 0;
        for (word, number) in self.words.iter().zip(0..) {
            let mut bits = Bits {
                left: *word,
                first: number * u64::BITS,
            };
            while to_skip < bits.left.count_ones() as usize {
                picked.extend(bits.nth(to_skip));
                to_skip = step - 1;
            }
            to_skip -= bits.left.count_ones() as usize;
        }
        picked
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.words.capacity() * size_of::<u64>()
    }

    #[inline]
    fn word(&self, number: usize) -> u64 {
        self.words.get(number).copied().unwrap_or(0)
    }

    fn combine(&self, other: &Self, operation: impl Fn(u64, u64) -> u64) -> Self {
        let count = self.words.len().max(other.words.len());
        let words = (0..count).map(|number| operation(self.word(number), other.word(number)));
        Self {
            words: words.collect(),
        }
    }
}

impl PartialEq for EngineSet {
    fn eq(&self, other: &Self) -> bool {
        let count = self.words.len().max(other.words.len());
        (0..count).all(|number| self.word(number) == other.word(number))
    }
}

impl Eq for EngineSet {}

impl Extend<EngineId> for EngineSet {
    fn extend<I: IntoIterator<Item = EngineId>>(&mut self, engines: I) {
        engines.into_iter().for_each(|engine| self.insert(engine));
    }
}

impl FromIterator<EngineId> for EngineSet {
    fn from_iter<I: IntoIterator<Item = EngineId>>(engines: I) -> Self {
        let mut set = Self::default();
        set.extend(engines);
        set
    }
}

#[inline]
fn bit_mask(engine: EngineId) -> u64 {
    1 << (engine.index() % WORD_BITS)
}

/// Iterator over the engines in one word of an `EngineSet`.
#[derive(Clone)]
struct Bits {
    left: u64,
    /// The engine id that bit 0 represents.
    first: u32,
}

impl Iterator for Bits {
    type Item = EngineId;

    #[inline]
    fn next(&mut self) -> Option<EngineId> {
        if self.left == 0 {
            return None;
        }
        let engine = EngineId(self.first + self.left.trailing_zeros());
        self.left &= self.left - 1;
        Some(engine)
    }
}
