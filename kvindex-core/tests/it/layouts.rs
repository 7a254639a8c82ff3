//! Compares hybrid model layouts with a simple model of what the engine can reuse. Groups of every
//! kind have different block sizes and announce all or some of their blocks, in one batch or in
//! several. The host tier stores single blocks, chunks or larger blocks. An engine is tested alone,
//! and in a fleet whose engines have different layouts.

use std::collections::BTreeMap;

use kvindex_core::engine::{ClearPolicy, GroupKind, GroupSpec};
use kvindex_core::ids::Group;
use kvindex_core::query::Doubts;
use kvindex_core::{
    BlockRemoved, BlockStored, Command, EngineBlockHash, IndexLimits, KvEvent, KvIndex, Prompt,
    Query, Tier, WorkerMatch, WorkerSpec,
};
use proptest::prelude::*;

use crate::rig::{
    BLOCK, Feed, MODEL, Rig, by_hashes, engine_hash, find_checked, hashes, host_tokens, spec,
    state, tokens,
};

/// Engines of a fleet: more than two words of streams.
const ENGINES: usize = 36;

const FIRST_REQUEST: &[u8] = b"xxxxxxxxxxxxxxxx";

/// A group of the model. `hashes_per_block` is in units of [`BLOCK`] tokens.
#[derive(Debug, Clone, Copy)]
struct GroupLayout {
    kind: GroupKind,
    hashes_per_block: usize,
    /// Size of the sliding window in tokens.
    window: u32,
}

impl GroupLayout {
    /// Returns the blocks that a window needs before the end of a hit.
    fn window_blocks(self) -> usize {
        let tokens = self.window.saturating_sub(1).max(1);
        tokens.div_ceil(BLOCK * self.hashes_per_block as u32) as usize
    }
}

/// How the host tier stores blocks of the first group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Host {
    /// In chunks of this many blocks, each announced by its own engine hash.
    Named(usize),
    /// In chunks of this many blocks, announced by the engine hash of the last one, without tokens.
    Ended(usize),
    /// In blocks that are this many times as large, with tokens.
    Larger(usize),
}

#[derive(Debug, Clone)]
struct Layout {
    /// The first group needs every block.
    groups: Vec<GroupLayout>,
    /// Whether groups and chunks are registered.
    registered: bool,
    /// Whether each group's events are sent in a separate batch.
    apart: bool,
    host: Host,
    cleared: ClearPolicy,
}

impl Layout {
    fn spec(&self, worker: &str) -> WorkerSpec {
        let group = |(number, layout): (u16, &GroupLayout)| {
            GroupSpec::new(
                Group(number),
                layout.kind,
                BLOCK * layout.hashes_per_block as u32,
            )
            .with_sliding_window(Some(layout.window).filter(|_| layout.kind != GroupKind::Full))
        };
        let chunk = match self.host {
            Host::Named(blocks) | Host::Ended(blocks) => Some(blocks as u32),
            Host::Larger(_) => None,
        };
        let if_registered =
            |groups: Vec<GroupSpec>| if self.registered { groups } else { Vec::new() };
        spec(worker)
            .with_groups(if_registered((0..).zip(&self.groups).map(group).collect()))
            .with_offload_chunk(chunk.filter(|_| self.registered))
            .with_engine_version(Some("0.33.0".into()))
            .with_cleared(self.cleared)
    }

    /// Returns the units per block of full attention, if a query by tokens sees only the blocks
    /// that end with such a block. Otherwise returns 1.
    fn visible_stride(&self) -> usize {
        let full = self
            .groups
            .iter()
            .filter(|group| group.kind == GroupKind::Full);
        let stride = full.map(|group| group.hashes_per_block).min().unwrap_or(1);
        let has_uneven_window = self.groups.iter().any(|group| {
            let reach = group.window_blocks() * group.hashes_per_block;
            group.kind == GroupKind::SlidingWindow
                && reach > stride
                && !reach.is_multiple_of(stride)
        });
        if has_uneven_window { 1 } else { stride }
    }
}

/// Which of its blocks a window group keeps.
#[derive(Debug, Clone, Copy)]
enum Kept {
    All,
    /// The blocks from this unit on. Earlier ones had left the window.
    Last(usize),
    /// The blocks that overlap the window before the end of each largest block.
    BeforeBoundaries,
}

/// The order in which the host tier stores the chunks of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ChunkOrder {
    Forward,
    Backward,
}

#[derive(Debug, Clone)]
enum LayoutStep {
    /// A request caches `path`. Its first `from` blocks of the largest size were already cached.
    Store {
        path: Vec<u8>,
        from: usize,
        kept: Kept,
    },
    /// The host tier stores the chunks of a path.
    Offload {
        path: Vec<u8>,
        order: ChunkOrder,
    },
    Remove {
        group: usize,
        path: Vec<u8>,
    },
    RemoveFromHost {
        path: Vec<u8>,
    },
    Clear,
    Snapshot,
}

fn path() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(b"xy".to_vec()), 1..17)
}

fn layout() -> impl Strategy<Value = Layout> {
    let hashes_per_block = prop::sample::select(vec![1, 2, 4]);
    let kinds = vec![GroupKind::Full, GroupKind::SlidingWindow, GroupKind::Mamba];
    let group = (
        prop::sample::select(kinds),
        hashes_per_block.clone(),
        2u32..9 * BLOCK,
    )
        .prop_map(|(kind, hashes_per_block, window)| GroupLayout {
            kind,
            hashes_per_block,
            window,
        });
    let first = hashes_per_block.prop_map(|hashes_per_block| GroupLayout {
        kind: GroupKind::Full,
        hashes_per_block,
        window: 0,
    });
    let groups = (first, prop::collection::vec(group, 0..4))
        .prop_map(|(first, others)| [vec![first], others].concat());
    let host = prop_oneof![
        (1usize..4).prop_map(Host::Named),
        (1usize..4).prop_map(Host::Ended),
        (2usize..4).prop_map(Host::Larger),
    ];
    let cleared = prop::sample::select(vec![ClearPolicy::Device, ClearPolicy::DeviceAndHost]);
    (groups, any::<bool>(), any::<bool>(), host, cleared).prop_map(
        |(groups, registered, apart, host, cleared)| Layout {
            groups,
            registered,
            apart,
            host,
            cleared,
        },
    )
}

fn kept() -> impl Strategy<Value = Kept> {
    prop_oneof![
        Just(Kept::All),
        (0usize..17).prop_map(Kept::Last),
        Just(Kept::BeforeBoundaries)
    ]
}

fn step() -> impl Strategy<Value = LayoutStep> {
    prop_oneof![
        8 => (path(), 0usize..3, kept()).prop_map(|(path, from, kept)| LayoutStep::Store { path, from, kept }),
        4 => (path(), any::<bool>()).prop_map(|(path, backwards)| {
            let order = if backwards { ChunkOrder::Backward } else { ChunkOrder::Forward };
            LayoutStep::Offload { path, order }
        }),
        8 => (0usize..4, path()).prop_map(|(group, path)| LayoutStep::Remove { group, path }),
        2 => path().prop_map(|path| LayoutStep::RemoveFromHost { path }),
        1 => Just(LayoutStep::Clear),
        1 => Just(LayoutStep::Snapshot),
    ]
}

/// The tiers from which an engine's blocks are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReadFrom {
    /// By the engine itself.
    BothTiers,
    Device,
    /// By a peer.
    HostAlone,
}

/// Number of copies by the prefix that ends with the block.
type CopiesByPath = BTreeMap<Vec<u8>, u32>;

struct LayoutWorld {
    /// Id of the engine. All engines compute the same engine hashes.
    worker: String,
    layout: Layout,
    rig: Rig,
    /// Blocks in device memory, by group.
    device: Vec<CopiesByPath>,
    host: CopiesByPath,
}

fn add(held: &mut CopiesByPath, prefix: &[u8]) {
    *held.entry(prefix.to_vec()).or_default() += 1;
}

fn take(held: &mut CopiesByPath, prefix: &[u8]) {
    if let Some(copies) = held.get_mut(prefix) {
        *copies -= 1;
    }
    held.retain(|_, copies| *copies > 0);
}

impl LayoutWorld {
    fn new(worker: String, layout: Layout) -> Self {
        let rig = Rig::new(&[]);
        let device = vec![CopiesByPath::new(); layout.groups.len()];
        Self {
            worker,
            layout,
            rig,
            device,
            host: CopiesByPath::new(),
        }
    }

    /// Registers the engine. As in a real engine, the first request announces every group.
    fn start(&mut self) {
        let spec = self.layout.spec(&self.worker);
        self.rig.index.feed(&Command::register(spec));
        self.store(FIRST_REQUEST, 0, Kept::All);
    }

    /// Acts on the index of a fleet in place of the engine's own.
    fn in_fleet(&mut self, fleet: &mut Rig, action: impl FnOnce(&mut Self)) {
        std::mem::swap(&mut self.rig, fleet);
        action(self);
        std::mem::swap(&mut self.rig, fleet);
    }

    fn send(&mut self, events: Vec<BlockStored>) {
        let profile = self.layout.spec(&self.worker).profile();
        let events: Vec<KvEvent> = events.into_iter().map(KvEvent::BlockStored).collect();
        if self.layout.apart {
            for event in events {
                self.rig.send_as(&self.worker, vec![event], &profile);
            }
        } else {
            self.rig.send_as(&self.worker, events, &profile);
        }
    }

    fn store(&mut self, path: &[u8], from: usize, kept: Kept) {
        let largest = self
            .layout
            .groups
            .iter()
            .map(|group| group.hashes_per_block)
            .max()
            .unwrap_or(1);
        let start = (from * largest).min(path.len() / largest * largest);
        let mut events = Vec::new();
        for (number, group) in self.layout.groups.clone().into_iter().enumerate() {
            let hashes_per_block = group.hashes_per_block;
            let all: Vec<usize> = (start / hashes_per_block + 1..=path.len() / hashes_per_block)
                .map(|block| block * hashes_per_block)
                .collect();
            let Some(end) = all.last().copied() else {
                continue;
            };
            let ends: Vec<usize> = match group.kind {
                GroupKind::Mamba => vec![end],
                GroupKind::SlidingWindow => {
                    let reach = group.window_blocks() * hashes_per_block;
                    let is_kept = |end: &usize| match kept {
                        Kept::All => true,
                        Kept::Last(unit) => *end > unit,
                        Kept::BeforeBoundaries => {
                            let boundary = end.next_multiple_of(largest);
                            boundary <= path.len() && boundary - end < reach
                        }
                    };
                    all.iter().copied().filter(is_kept).collect()
                }
                _ => all,
            };
            // The event of a Mamba state covers only its own block.
            let start = if group.kind == GroupKind::Mamba {
                end - hashes_per_block
            } else {
                start
            };
            events.push(
                BlockStored::new(
                    ends.iter()
                        .map(|end| engine_hash("a", &path[..*end]))
                        .collect(),
                    tokens(&path[start..end]),
                    BLOCK * hashes_per_block as u32,
                )
                .with_parent((start > 0).then(|| engine_hash("a", &path[..start])))
                .with_group(Group(number as u16))
                .with_kind(Some(group.kind))
                .with_sliding_window(
                    Some(group.window).filter(|_| group.kind == GroupKind::SlidingWindow),
                ),
            );
            ends.iter()
                .for_each(|end| add(&mut self.device[number], &path[..*end]));
        }
        self.send(events);
    }

    /// Returns the units per chunk of the host tier.
    fn chunk(&self) -> usize {
        let (Host::Named(blocks) | Host::Ended(blocks) | Host::Larger(blocks)) = self.layout.host;
        blocks * self.layout.groups[0].hashes_per_block
    }

    fn offload(&mut self, path: &[u8], order: ChunkOrder) {
        let size = self.chunk();
        let hashes_per_block = self.layout.groups[0].hashes_per_block;
        let mut ends: Vec<usize> = (1..=path.len() / size).map(|chunk| chunk * size).collect();
        if order == ChunkOrder::Backward {
            ends.reverse();
        }
        // Only blocks in device memory can be offloaded.
        let on_device = |end: &usize| {
            let blocks = (end - size + hashes_per_block..=*end).step_by(hashes_per_block);
            blocks
                .into_iter()
                .all(|end| self.device[0].contains_key(&path[..end]))
        };
        ends.retain(on_device);
        let name = |end: usize| engine_hash("a", &path[..end]);
        for end in ends {
            let start = end - size;
            let parent = (start > 0).then(|| name(start));
            let token_ids = tokens(&path[start..end]);
            let tier = Tier::Host;
            let block = BlockStored::default().with_tier(tier);
            self.send(vec![match self.layout.host {
                Host::Named(_) => block
                    .with_block_hashes(
                        (start + hashes_per_block..=end)
                            .step_by(hashes_per_block)
                            .map(name)
                            .collect(),
                    )
                    .with_parent(parent)
                    .with_token_ids(token_ids)
                    .with_block_size(BLOCK * hashes_per_block as u32),
                Host::Ended(_) => block.with_block_hashes(vec![name(end)]),
                Host::Larger(_) => block
                    .with_block_hashes(vec![name(end)])
                    .with_parent(parent)
                    .with_token_ids(token_ids)
                    .with_block_size(BLOCK * size as u32),
            }]);
            add(&mut self.host, &path[..end]);
        }
    }

    fn remove(&mut self, tier: Tier, group: usize, block_hashes: Vec<EngineBlockHash>) {
        let removed = BlockRemoved::new(block_hashes)
            .with_group(Group(group as u16))
            .with_tier(tier);
        self.rig
            .send(&self.worker, vec![KvEvent::BlockRemoved(removed)]);
    }

    fn step(&mut self, step: LayoutStep) {
        match step {
            LayoutStep::Store { path, from, kept } => self.store(&path, from, kept),
            LayoutStep::Offload { path, order } => self.offload(&path, order),
            LayoutStep::Remove { group, path } => {
                if self
                    .device
                    .get(group)
                    .is_some_and(|held| held.contains_key(&path))
                {
                    take(&mut self.device[group], &path);
                    self.remove(Tier::Device, group, vec![engine_hash("a", &path)]);
                }
            }
            LayoutStep::RemoveFromHost { path } => {
                if self.host.contains_key(&path) {
                    take(&mut self.host, &path);
                    let start = path.len() - self.chunk();
                    let hashes_per_block = self.layout.groups[0].hashes_per_block;
                    let named = if let Host::Named(_) = self.layout.host {
                        start + hashes_per_block
                    } else {
                        path.len()
                    };
                    let names = (named..=path.len())
                        .step_by(hashes_per_block)
                        .map(|end| engine_hash("a", &path[..end]));
                    self.remove(Tier::Host, 0, names.collect());
                }
            }
            LayoutStep::Clear => {
                let profile = self.layout.spec(&self.worker).profile();
                self.rig
                    .send_as(&self.worker, vec![KvEvent::AllBlocksCleared], &profile);
                if self.layout.cleared == ClearPolicy::DeviceAndHost {
                    self.host.clear();
                }
                self.device.iter_mut().for_each(CopiesByPath::clear);
            }
            LayoutStep::Snapshot => {
                let bytes = self.rig.index.snapshot();
                let before = state(&self.rig.index);
                self.rig.index = KvIndex::restore(&bytes, IndexLimits::default()).unwrap();
                assert_eq!(state(&self.rig.index), before);
            }
        }
    }

    /// Returns the longest prefix that the engine or a peer can reuse, in units.
    fn reusable(&self, path: &[u8], tiers: ReadFrom) -> usize {
        self.reusable_at_stride(path, tiers, 1)
    }

    /// Like [`Self::reusable`], but takes a block for held unless its end is a multiple of `stride`.
    fn reusable_at_stride(&self, path: &[u8], tiers: ReadFrom, stride: usize) -> usize {
        let on_any_tier = self.served(path, tiers, stride);
        if tiers != ReadFrom::BothTiers {
            return on_any_tier;
        }
        let on_device = self.served(path, ReadFrom::Device, stride);
        // A load needs all groups, and the host has only the first.
        let is_loaded = self.layout.groups.len() == 1
            && match self.layout.host {
                Host::Larger(_) => true,
                // The index cannot know the size of these chunks.
                Host::Ended(_) if !self.layout.registered => true,
                Host::Named(_) | Host::Ended(_) => on_any_tier - on_device >= self.chunk(),
            };
        if is_loaded { on_any_tier } else { on_device }
    }

    /// Returns the longest prefix that every group can serve with its blocks on these tiers.
    fn served(&self, path: &[u8], tiers: ReadFrom, stride: usize) -> usize {
        let chunk = self.chunk();
        let holds = |group: usize, end: usize| {
            let chunk_end = end.next_multiple_of(chunk);
            let is_in = |held: &CopiesByPath, end| {
                path.get(..end)
                    .is_some_and(|prefix| held.contains_key(prefix))
            };
            tiers != ReadFrom::HostAlone && is_in(&self.device[group], end)
                || tiers != ReadFrom::Device && group == 0 && is_in(&self.host, chunk_end)
        };
        let groups = &self.layout.groups;
        let has_states = groups.iter().any(|group| group.kind == GroupKind::Mamba);
        let serves = |end: &usize| {
            groups.iter().enumerate().all(|(number, group)| {
                let blocks = end.div_ceil(group.hashes_per_block);
                let seen = match group.kind {
                    GroupKind::Mamba => return holds(number, *end),
                    GroupKind::SlidingWindow => group.window_blocks(),
                    _ => blocks,
                };
                // A block of full attention also serves a state inside it.
                let may_end_inside = has_states && group.kind == GroupKind::Full;
                (may_end_inside || end.is_multiple_of(group.hashes_per_block))
                    && (blocks.saturating_sub(seen) + 1..=blocks)
                        .map(|block| block * group.hashes_per_block)
                        .all(|end| !end.is_multiple_of(stride) || holds(number, end))
            })
        };
        (1..=path.len()).rev().find(serves).unwrap_or(0)
    }

    fn ask(&self, prompt: Prompt<'_>, block_size: Option<u32>) -> (usize, Doubts) {
        let query = Query::new(MODEL, prompt).with_block_size(block_size);
        let found = self.rig.index.find(&query).unwrap().workers;
        let is_own = |found: &&WorkerMatch| found.worker.id.as_str() == self.worker;
        let own = found.iter().find(is_own).unwrap();
        (own.matched_tokens / BLOCK as usize, own.doubts)
    }

    /// A peer is never promised more than the host tier has, and all of it wherever the events tell
    /// that.
    fn compare_host_tier(&self, path: &[u8]) {
        let expected = self.reusable(path, ReadFrom::HostAlone);
        let shown = String::from_utf8_lossy(path);
        let units =
            |query: &Query<'_>| host_tokens(&self.rig.index, query, &self.worker) / BLOCK as usize;
        let names: Vec<_> = (1..=path.len())
            .map(|end| engine_hash("a", &path[..end]))
            .collect();
        let by_name =
            units(&Query::new(MODEL, Prompt::EngineHashes(&names)).with_block_size(Some(BLOCK)));
        let by_tokens = units(&Query::tokens(MODEL, &tokens(path)));
        assert!(
            by_name.max(by_tokens) <= expected,
            "{by_name} by engine hash and {by_tokens} by tokens instead of {expected} on the host, on {shown:?}"
        );
        if self.layout.registered {
            assert_eq!(
                by_name, expected,
                "by engine hash on the host, on {shown:?}"
            );
            if matches!(self.layout.host, Host::Named(_)) {
                assert_eq!(by_tokens, expected, "by tokens on the host, on {shown:?}");
            }
        }
    }

    fn compare(&self, path: &[u8]) {
        self.compare_host_tier(path);
        let expected = self.reusable(path, ReadFrom::BothTiers);
        let shown = String::from_utf8_lossy(path);
        let names: Vec<EngineBlockHash> = (1..=path.len())
            .map(|end| engine_hash("a", &path[..end]))
            .collect();
        let by_name = self.ask(Prompt::EngineHashes(&names), Some(BLOCK));
        let tokens = tokens(path);
        let Prompt::Tokens { .. } = Query::tokens(MODEL, &tokens).prompt else {
            unreachable!()
        };
        let by_tokens = self.ask(Query::tokens(MODEL, &tokens).prompt, None);
        let stride = self.layout.visible_stride();
        let most_by_tokens = self.reusable_at_stride(path, ReadFrom::BothTiers, stride);
        for (way, (found, doubts), most) in [
            ("by engine hash", by_name, expected),
            ("by tokens", by_tokens, most_by_tokens),
        ] {
            assert!(
                found <= most,
                "{way} {found} instead of {expected} on {shown:?}"
            );
            let explained =
                found >= expected || doubts.iter().any(|doubt| doubt.may_be_too_short());
            assert!(
                explained,
                "{way} {found} instead of {expected}, without a doubt, on {shown:?}"
            );
        }
        if self.layout.registered || !matches!(self.layout.host, Host::Named(_) | Host::Ended(_)) {
            assert_eq!(by_name.0, expected, "by engine hash on {shown:?}");
        }
    }
}

/// Checks that all forms of the answers for a path agree.
fn compare_forms(index: &KvIndex, path: &[u8]) {
    find_checked(index, &Query::tokens(MODEL, &tokens(path)));
    find_checked(index, &by_hashes(&hashes(path), BLOCK));
}

impl LayoutStep {
    fn path(&self) -> Option<Vec<u8>> {
        match self {
            Self::Store { path, .. }
            | Self::Offload { path, .. }
            | Self::Remove { path, .. }
            | Self::RemoveFromHost { path } => Some(path.clone()),
            Self::Clear | Self::Snapshot => None,
        }
    }

    /// Moves the step to a prefix of the first request, so that many engines act on the same
    /// blocks.
    fn on_first_request(mut self) -> Self {
        if let Self::Store { path, .. }
        | Self::Offload { path, .. }
        | Self::Remove { path, .. }
        | Self::RemoveFromHost { path } = &mut self
        {
            path.fill(FIRST_REQUEST[0]);
        }
        self
    }
}

/// Returns the number of an engine, and what the engine does.
fn fleet_step() -> impl Strategy<Value = (usize, LayoutStep)> {
    let steps = prop_oneof![
        7 => step().prop_map(LayoutStep::on_first_request),
        3 => step(),
    ];
    (0..ENGINES, steps)
}

proptest! {
    #![proptest_config(kvindex_testkit::cases(400, 40_000))]

    #[test]
    fn matches_are_what_the_engine_can_reuse(
        layout in layout(),
        steps in prop::collection::vec(step(), 1..40),
        asked in prop::collection::vec(path(), 4),
    ) {
        let mut world = LayoutWorld::new("a".to_owned(), layout);
        world.start();
        for step in steps {
            let about = step.path();
            world.step(step);
            world.rig.index.internal().check_invariants().unwrap();
            for path in asked.iter().chain(&about) {
                world.compare(path);
                compare_forms(&world.rig.index, path);
            }
        }
    }
}

proptest! {
    #![proptest_config(kvindex_testkit::cases(40, 4_000))]

    #[test]
    fn engines_of_a_mixed_fleet_match_what_they_can_reuse(
        layouts in prop::collection::vec(layout(), 1..4),
        rounds in prop::collection::vec(prop::collection::vec(fleet_step(), 80), 3),
    ) {
        let mut fleet = Rig::new(&[]);
        let mut engines: Vec<LayoutWorld> = (0..ENGINES)
            .map(|number| LayoutWorld::new(format!("w{number}"), layouts[number % layouts.len()].clone()))
            .collect();
        for engine in &mut engines {
            engine.in_fleet(&mut fleet, LayoutWorld::start);
        }
        for steps in rounds {
            let mut asked: Vec<Vec<u8>> = steps.iter().filter_map(|(_, step)| step.path()).take(4).collect();
            asked.push(FIRST_REQUEST.to_vec());
            for (number, step) in steps {
                engines[number].in_fleet(&mut fleet, |engine| engine.step(step));
            }
            fleet.index.internal().check_invariants().unwrap();
            for path in &asked {
                compare_forms(&fleet.index, path);
                for engine in &mut engines {
                    engine.in_fleet(&mut fleet, |engine| engine.compare(path));
                }
            }
        }
    }
}
