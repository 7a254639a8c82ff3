//! Streams, places and shapes: described once per entry, then referenced by number.

use std::sync::Arc;

use super::CodecError;
use super::head::{HeadReader, put_bytes, put_number};
use crate::command::StoredChain;
use crate::engine::GroupKind;
use crate::hash::{EngineBlockHash, HashScheme, ItemForm};
use crate::ids::{Group, Registration, StreamId, Tier};
use crate::limits::MAX_NAME_BYTES;

/// A stream, and the values expected next. Encoder and decoder update them identically.
#[derive(Debug, Clone)]
pub(super) struct DictionaryStream {
    pub(super) id: StreamId,
    pub(super) registration: Registration,
    pub(super) generation: u64,
    pub(super) next_seq: u64,
    /// Last block of the chain that the stream stored last in this entry.
    pub(super) last_stored: Option<EngineBlockHash>,
}

impl DictionaryStream {
    pub(super) fn new(id: StreamId, registration: Registration) -> Self {
        Self { id, registration, generation: 0, next_seq: 0, last_stored: None }
    }

    /// Returns the worker's name. The names of a deployment's workers often share a prefix.
    pub(super) fn name(&self) -> &[u8] {
        self.id.worker.as_str().as_bytes()
    }
}

/// Tier and group of cached blocks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TierGroup {
    pub(super) tier: Tier,
    pub(super) group: Group,
}

/// All fields of a [`StoredChain`] except its parent and hashes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ChainShape {
    pub(super) place: TierGroup,
    pub(super) lora: Option<Arc<str>>,
    pub(super) block_size: u32,
    pub(super) hashes_per_block: u32,
    pub(super) scheme: HashScheme,
    pub(super) kind: Option<GroupKind>,
    pub(super) sliding_window: Option<u32>,
}

impl ChainShape {
    pub(super) fn of(stored: &StoredChain) -> Self {
        Self {
            place: TierGroup { tier: stored.tier.clone(), group: stored.group },
            lora: stored.lora.clone(),
            block_size: stored.block_size,
            hashes_per_block: stored.hashes_per_block,
            scheme: stored.scheme,
            kind: stored.kind,
            sliding_window: stored.sliding_window,
        }
    }

    pub(super) fn matches(&self, stored: &StoredChain) -> bool {
        self.place.group == stored.group
            && self.place.tier == stored.tier
            && self.lora == stored.lora
            && (self.block_size, self.hashes_per_block) == (stored.block_size, stored.hashes_per_block)
            && self.scheme == stored.scheme
            && (self.kind, self.sliding_window) == (stored.kind, stored.sliding_window)
    }

    /// Returns the number of local hashes of `blocks` blocks, or `None` on overflow.
    pub(super) fn local_hash_count(&self, blocks: usize) -> Option<usize> {
        blocks.checked_mul(self.hashes_per_block as usize)
    }

    pub(super) fn put(&self, head: &mut Vec<u8>) {
        self.place.put(head);
        let kind = match self.kind {
            None => 0,
            Some(GroupKind::Full) => 1,
            Some(GroupKind::SlidingWindow) => 2,
            Some(GroupKind::Mamba) => 3,
            Some(GroupKind::Other) => 4,
            Some(GroupKind::DrafterWindow) => 5,
        };
        let items = match self.scheme.items {
            ItemForm::Hidden => 0,
            ItemForm::Bare => 1,
            ItemForm::WithOffset => 2,
        };
        let bits = |flag: bool, bit: u64| u64::from(flag) << bit;
        let flags = bits(self.lora.is_some(), 0)
            | bits(self.sliding_window.is_some(), 1)
            | bits(self.scheme.salt, 2)
            | bits(self.scheme.content_only, 3)
            | bits(self.hashes_per_block != 1, 4)
            | bits(self.scheme.lookahead != 0, 5)
            | items << 6
            | kind << 8;
        put_number(head, flags);
        put_number(head, self.block_size.into());
        if self.hashes_per_block != 1 {
            put_number(head, self.hashes_per_block.into());
        }
        if self.scheme.lookahead != 0 {
            head.push(self.scheme.lookahead);
        }
        if let Some(lora) = &self.lora {
            put_bytes(head, lora.as_bytes());
        }
        if let Some(window) = self.sliding_window {
            put_number(head, window.into());
        }
    }

    pub(super) fn get(head: &mut HeadReader<'_>) -> Result<Self, CodecError> {
        let place = TierGroup::get(head)?;
        let flags = head.at_most((1 << 11) - 1, "a chain's flags")?;
        let flag = |bit: u64| flags >> bit & 1 == 1;
        let items = match flags >> 6 & 3 {
            0 => ItemForm::Hidden,
            1 => ItemForm::Bare,
            2 => ItemForm::WithOffset,
            value => return Err(CodecError::TooLarge { what: "a form of multimodal items", value, most: 2 }),
        };
        let kind = match flags >> 8 {
            0 => None,
            1 => Some(GroupKind::Full),
            2 => Some(GroupKind::SlidingWindow),
            3 => Some(GroupKind::Mamba),
            4 => Some(GroupKind::Other),
            5 => Some(GroupKind::DrafterWindow),
            value => return Err(CodecError::TooLarge { what: "a group's kind", value, most: 5 }),
        };
        let block_size = get_u32(head, "a block size")?;
        let hashes_per_block = if flag(4) { get_u32(head, "hashes per block")? } else { 1 };
        let lookahead = if flag(5) { head.byte("a lookahead")? } else { 0 };
        let lora = if flag(0) { Some(Arc::from(head.text("an adapter's name")?)) } else { None };
        let sliding_window = if flag(1) { Some(get_u32(head, "a window")?) } else { None };
        let scheme = HashScheme { salt: flag(2), items, lookahead, content_only: flag(3) };
        Ok(Self { place, lora, block_size, hashes_per_block, scheme, kind, sliding_window })
    }
}

/// Number for [`Tier::Other`]. The tier's name follows.
const OTHER_TIER: u64 = 4;

impl TierGroup {
    pub(super) fn put(&self, head: &mut Vec<u8>) {
        put_tier(head, &self.tier, self.group.0.into());
    }

    pub(super) fn get(head: &mut HeadReader<'_>) -> Result<Self, CodecError> {
        let (tier, group) = get_tier(head, u16::MAX.into())?;
        Ok(Self { tier, group: Group(group as u16) })
    }
}

/// Writes a tier and a small number, usually in one byte.
pub(super) fn put_tier(head: &mut Vec<u8>, tier: &Tier, group: u64) {
    let number = match tier {
        Tier::Device => 0,
        Tier::Host => 1,
        Tier::Disk => 2,
        Tier::External => 3,
        Tier::Other(_) => OTHER_TIER,
    };
    put_number(head, group << 3 | number);
    if let Tier::Other(name) = tier {
        put_bytes(head, name.as_bytes());
    }
}

pub(super) fn get_tier(head: &mut HeadReader<'_>, most: u64) -> Result<(Tier, u64), CodecError> {
    let tag = head.at_most(most << 3 | 7, "a tier and group")?;
    let tier = match tag & 7 {
        0 => Tier::Device,
        1 => Tier::Host,
        2 => Tier::Disk,
        3 => Tier::External,
        OTHER_TIER => {
            let name = head.text("a tier's name")?;
            check_tier_name(name)?;
            Tier::Other(name.to_owned())
        }
        value => return Err(CodecError::TooLarge { what: "a tier", value, most: OTHER_TIER }),
    };
    Ok((tier, tag >> 3))
}

/// Returns an error if the name is too long. Decoding copies it for every change that uses it, so the limit bounds
/// memory.
pub(super) fn check_tier_name(name: &str) -> Result<(), CodecError> {
    let (value, most) = (name.len() as u64, MAX_NAME_BYTES as u64);
    if value > most {
        Err(CodecError::TooLarge { what: "the length of a tier's name", value, most })
    } else {
        Ok(())
    }
}

fn get_u32(head: &mut HeadReader<'_>, what: &'static str) -> Result<u32, CodecError> {
    Ok(head.at_most(u32::MAX.into(), what)? as u32)
}
