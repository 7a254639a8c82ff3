//! Decodes one event, which is either a positional array or a map. An array has all fields of the
//! engine's version in a fixed order, and a map has them by name. Both forms fill the same struct,
//! so the meaning of a field is defined once.

use kvindex_core::engine::GroupKind;
use kvindex_core::hash::ExtraKey;
use kvindex_core::ids::Group;
use kvindex_core::limits::{MAX_NAME_BYTES, MAX_SALT_BYTES};
use kvindex_core::{BlockRemoved, BlockStored, EngineBlockHash, KvEvent, Tier};

use super::error::DecodeError;
use super::hashes::{hash_list, optional_hash};
use super::identity::{Supported, extra_keys, lookahead, token_pairs, tokens};
use super::reader::MsgpackReader;

/// A decoded event.
pub(super) struct DecodedEvent<'a> {
    /// The event; `None` if its type is unknown, or not about KV blocks.
    pub(super) event: Option<KvEvent>,
    /// The event's type name, as sent by the engine.
    pub(super) name: &'a str,
    pub(super) tokens_known: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum EventType {
    Stored,
    Removed,
    Cleared,
    Unknown,
}

impl EventType {
    fn from_name(name: &str) -> Self {
        match name {
            "BlockStored" => Self::Stored,
            "BlockRemoved" => Self::Removed,
            "AllBlocksCleared" => Self::Cleared,
            _ => Self::Unknown,
        }
    }

    /// Parses an event type of the indexer standard (Mooncake RFC 1527), which Mooncake's store
    /// sends in addition to the engines' own types or instead of them.
    fn from_standard_name(word: &str) -> Option<Self> {
        match word {
            "stored" => Some(Self::Stored),
            "removed" => Some(Self::Removed),
            "cleared" => Some(Self::Cleared),
            _ => None,
        }
    }
}

/// What an event's `ownership` means, which names a storage backend of the engine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Owners {
    Ignored,
    /// A backend's blocks in host memory are a tier of their own, named after the backend. Snapshots
    /// leave them out, so they must not be replaced with the engine's own.
    AreTiers,
}

/// All fields that kvindex uses, of all events in all versions.
#[derive(Default)]
struct EventFields {
    block_hashes: Option<Vec<EngineBlockHash>>,
    /// Block hashes from `seq_hashes`, the indexer standard's name for `block_hashes`. A publisher
    /// may send both fields.
    seq_hashes: Option<Vec<EngineBlockHash>>,
    parent: Option<EngineBlockHash>,
    token_ids: Vec<u32>,
    /// Whether the tokens were sent as overlapping pairs, `[[a, b], [b, c], ...]`, as by SGLang
    /// with EAGLE. `token_ids` then ends with the token after the last block.
    has_token_pairs: bool,
    tokens_unknown: bool,
    block_size: u32,
    tier: Tier,
    /// Whether vLLM's `locality` field is `REMOTE`; `None` if it is not set.
    is_remote: Option<bool>,
    /// Whether the medium (the storage that holds the blocks) is `cpu` in lower case. Connectors to
    /// external KV cache pools spell it that way, but the engines' own CPU offloading does not.
    has_connector_medium: bool,
    /// Whether the event follows the indexer standard, in which all media are in lower case.
    is_standard: bool,
    lora_id: Option<u64>,
    lora_name: Option<String>,
    carries_extra_keys: bool,
    extra_keys: Vec<Vec<ExtraKey>>,
    cache_salt: Option<String>,
    lookahead: Vec<Vec<u32>>,
    group: Group,
    kind: Option<GroupKind>,
    sliding_window: Option<u32>,
}

/// Reads one event.
pub(super) fn read<'a>(
    reader: &mut MsgpackReader<'a>,
    owners: Owners,
) -> Result<DecodedEvent<'a>, DecodeError> {
    if let Some(len) = reader.array("event")? {
        return read_array(reader, len);
    }
    if let Some(len) = reader.map("event")? {
        return read_map(reader, len, owners);
    }
    Err(reader.wrong_kind("event", "an array or a map"))
}

const STORED_FIELDS: [&str; 11] = [
    "block_hashes",
    "parent_block_hash",
    "token_ids",
    "block_size",
    "lora_id",
    "medium",
    "lora_name",
    "extra_keys",
    "group_idx",
    "kv_cache_spec_kind",
    "kv_cache_spec_sliding_window",
];
const REMOVED_FIELDS: [&str; 3] = ["block_hashes", "medium", "group_idx"];

/// Minimum array length, including the leading type name, at which vLLM's positional `BlockStored`
/// includes extra keys.
const EXTRA_KEYS_LENGTH: usize = 9;

fn read_array<'a>(
    reader: &mut MsgpackReader<'a>,
    len: usize,
) -> Result<DecodedEvent<'a>, DecodeError> {
    if len == 0 {
        return Err(DecodeError::TooFew {
            field: "event",
            len,
            least: 1,
        });
    }
    let Some(name) = reader.text("type")? else {
        return Err(reader.wrong_kind("type", "text"));
    };
    let tag = EventType::from_name(name);
    let names: &[&str] = match tag {
        EventType::Stored => &STORED_FIELDS,
        EventType::Removed => &REMOVED_FIELDS,
        EventType::Cleared | EventType::Unknown => &[],
    };
    let mut fields = EventFields {
        carries_extra_keys: len >= EXTRA_KEYS_LENGTH,
        ..EventFields::default()
    };
    for i in 0..len - 1 {
        match names.get(i) {
            Some(name) => fields.read(name, reader)?,
            None => reader.skip("event")?,
        }
    }
    fields.build(tag, name)
}

fn read_map<'a>(
    reader: &mut MsgpackReader<'a>,
    len: usize,
    owners: Owners,
) -> Result<DecodedEvent<'a>, DecodeError> {
    let mut fields = EventFields {
        carries_extra_keys: true,
        ..EventFields::default()
    };
    let mut tag = None;
    let mut name = "";
    let mut owner = None;
    for _ in 0..len {
        let Some(key) = reader.text("event key")? else {
            reader.skip("event key")?;
            reader.skip("event")?;
            continue;
        };
        if key == "type" {
            name = reader
                .text("type")?
                .ok_or_else(|| reader.wrong_kind("type", "text"))?;
            tag = Some(EventType::from_name(name));
        } else if key == "event_type" {
            let word = optional_text(reader, "event_type")?.unwrap_or_default();
            fields.is_standard = true;
            name = if tag.is_none() { word } else { name };
            tag = tag.or_else(|| EventType::from_standard_name(word));
        } else if tag == Some(EventType::Unknown) {
            // Fields of unknown events are not decoded, so that they cannot make the event
            // malformed.
            reader.skip("event")?;
        } else if key == "ownership" && owners == Owners::AreTiers {
            owner = optional_text(reader, "ownership")?;
        } else {
            fields.read(key, reader)?;
        }
    }
    if owner.is_some() && fields.tier == Tier::Host {
        fields.tier = Tier::from_medium(owner);
    }
    // An event without a type comes from an unknown schema.
    fields.build(tag.unwrap_or(EventType::Unknown), name)
}

impl EventFields {
    fn read(&mut self, name: &str, reader: &mut MsgpackReader<'_>) -> Result<(), DecodeError> {
        match name {
            "block_hashes" => self.block_hashes = Some(hash_list(reader, "block_hashes")?),
            "seq_hashes" => self.seq_hashes = Some(hash_list(reader, "seq_hashes")?),
            "parent_block_hash" => {
                self.parent = optional_hash(reader, "parent_block_hash")?.or(self.parent);
            }
            "parent_hash" => self.parent = self.parent.or(optional_hash(reader, "parent_hash")?),
            "token_ids" => self.read_tokens(reader)?,
            "block_size" => self.block_size = block_size(reader)?,
            "lora_id" => self.lora_id = optional_int(reader, "lora_id", u64::MAX)?,
            "medium" => {
                let medium = optional_text(reader, "medium")?;
                self.tier = Tier::from_medium(medium);
                self.has_connector_medium = medium == Some("cpu");
            }
            "locality" => {
                self.is_remote = optional_text(reader, "locality")?
                    .map(|word| word.eq_ignore_ascii_case("remote"));
            }
            "lora_name" => self.read_lora_name(reader)?,
            "extra_keys" => self.extra_keys = self.supported_or_default(extra_keys(reader)?),
            "cache_salt" => self.cache_salt = salt(reader)?,
            "lookahead_token_ids" => self.lookahead = self.supported_or_default(lookahead(reader)?),
            // A deployment-wide salt is mixed into the hashes, so tokens alone do not identify
            // these blocks.
            "additional_salt" => {
                self.tokens_unknown |= optional_text(reader, "additional_salt")?.is_some();
            }
            "group_idx" => {
                let group = optional_int(reader, "group_idx", u16::MAX.into())?.unwrap_or(0);
                self.group = Group(u16::try_from(group).unwrap_or(u16::MAX));
            }
            "kv_cache_spec_kind" => {
                self.kind = optional_text(reader, "kv_cache_spec_kind")?.map(GroupKind::from_wire);
            }
            "kv_cache_spec_sliding_window" => {
                let window = optional_int(reader, "kv_cache_spec_sliding_window", u32::MAX.into())?;
                self.sliding_window = window.and_then(|tokens| u32::try_from(tokens).ok());
            }
            _ => reader.skip("event")?,
        }
        Ok(())
    }

    fn supported_or_default<T: Default>(&mut self, value: Supported<T>) -> T {
        match value {
            Supported::Yes(value) => value,
            Supported::No => {
                self.tokens_unknown = true;
                T::default()
            }
        }
    }

    fn read_tokens(&mut self, reader: &mut MsgpackReader<'_>) -> Result<(), DecodeError> {
        let paired = token_pairs(reader);
        self.has_token_pairs = paired.is_some();
        self.token_ids = match paired {
            Some(tokens) => tokens,
            None => self.supported_or_default(tokens(reader, "token_ids")?),
        };
        Ok(())
    }

    /// Converts each page (SGLang's word for a block) of N token pairs to a block of N tokens with
    /// one lookahead token. The last pair of a page ends with the first token of the next page, and
    /// the engine reuses the page only for a prompt that also matches that token.
    fn pairs_to_lookahead(&mut self) {
        let size = self.block_size as usize;
        let pages = self.block_hashes.as_ref().map_or(0, Vec::len);
        if size == 0 || self.token_ids.len() != pages * size + 1 {
            self.tokens_unknown = true;
            return;
        }
        self.lookahead = self
            .token_ids
            .iter()
            .step_by(size)
            .skip(1)
            .map(|token| vec![*token])
            .collect();
        self.token_ids.pop();
    }

    /// Reads the LoRA adapter's name. SGLang 0.5.18 and 0.5.19 send a map of metadata in its place.
    fn read_lora_name(&mut self, reader: &mut MsgpackReader<'_>) -> Result<(), DecodeError> {
        let Some(len) = reader.map("lora_name")? else {
            // Limit the name's length, because the index never frees the names of adapters.
            self.lora_name = short_text(reader, "lora_name", MAX_NAME_BYTES)?;
            return Ok(());
        };
        for _ in 0..len {
            if reader.text("lora_name")? == Some("cache_salt") {
                self.cache_salt = salt(reader)?;
            } else {
                reader.skip("lora_name")?;
            }
        }
        Ok(())
    }

    fn build(mut self, tag: EventType, name: &str) -> Result<DecodedEvent<'_>, DecodeError> {
        if self
            .is_remote
            .unwrap_or(self.has_connector_medium && !self.is_standard)
        {
            self.tier = Tier::External;
        }
        // llm-d's simulator gives a prompt's first block the parent 0. On other tiers, 0 means
        // that the parent is unknown: LMCache sends it for a chunk in the middle of a prompt.
        if self.tier == Tier::Device && self.parent == Some(EngineBlockHash(0)) {
            self.parent = None;
        }
        if self.has_token_pairs {
            self.pairs_to_lookahead();
        }
        let tokens_known = tag != EventType::Stored || !self.tokens_unknown;
        let event = match tag {
            EventType::Unknown => {
                return Ok(DecodedEvent {
                    event: None,
                    name,
                    tokens_known,
                });
            }
            // Unlike the engines' formats, the indexer standard allows clearing a single medium.
            // The index supports that only for device (GPU) memory, so treat any other medium as an
            // error, which marks the index's answers as uncertain.
            EventType::Cleared if self.tier != Tier::Device => {
                let field = "medium";
                let expected = "the device's medium in a clear event";
                return Err(DecodeError::WrongKind {
                    field,
                    expected,
                    found: "another",
                });
            }
            EventType::Cleared => KvEvent::AllBlocksCleared,
            EventType::Removed => KvEvent::BlockRemoved(
                BlockRemoved::new(required(self.block_hashes.or(self.seq_hashes))?)
                    .with_tier(self.tier)
                    .with_group(self.group),
            ),
            EventType::Stored => self.build_stored()?,
        };
        Ok(DecodedEvent {
            event: Some(event),
            name,
            tokens_known,
        })
    }

    fn build_stored(self) -> Result<KvEvent, DecodeError> {
        Ok(KvEvent::BlockStored(
            BlockStored::new(
                required(self.block_hashes.or(self.seq_hashes))?,
                if self.tokens_unknown {
                    Vec::new()
                } else {
                    self.token_ids
                },
                self.block_size,
            )
            .with_parent(self.parent)
            .with_tier(self.tier)
            .with_lora_name(self.lora_name)
            .with_lora_id(self.lora_id)
            .with_carries_extra_keys(self.carries_extra_keys)
            .with_extra_keys(self.extra_keys)
            .with_cache_salt(self.cache_salt)
            .with_lookahead(self.lookahead)
            .with_group(self.group)
            .with_kind(self.kind)
            .with_sliding_window(self.sliding_window),
        ))
    }
}

fn required(hashes: Option<Vec<EngineBlockHash>>) -> Result<Vec<EngineBlockHash>, DecodeError> {
    hashes.ok_or(DecodeError::WrongKind {
        field: "block_hashes",
        expected: "an array",
        found: "nothing",
    })
}

fn optional_text<'a>(
    reader: &mut MsgpackReader<'a>,
    field: &'static str,
) -> Result<Option<&'a str>, DecodeError> {
    if reader.nil() {
        return Ok(None);
    }
    match reader.text(field)? {
        Some(text) => Ok(Some(text)),
        None => Err(reader.wrong_kind(field, "text")),
    }
}

fn short_text(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
    limit: usize,
) -> Result<Option<String>, DecodeError> {
    match optional_text(reader, field)? {
        Some(text) if text.len() > limit => Err(DecodeError::TooLong {
            field,
            len: text.len(),
            limit,
        }),
        text => Ok(text.map(Into::into)),
    }
}

fn salt(reader: &mut MsgpackReader<'_>) -> Result<Option<String>, DecodeError> {
    short_text(reader, "cache_salt", MAX_SALT_BYTES)
}

fn optional_int(
    reader: &mut MsgpackReader<'_>,
    field: &'static str,
    limit: u64,
) -> Result<Option<u64>, DecodeError> {
    if reader.nil() {
        return Ok(None);
    }
    let value = reader
        .int(field)?
        .ok_or_else(|| reader.wrong_kind(field, "an integer"))?;
    match u64::try_from(value) {
        Ok(value) if value <= limit => Ok(Some(value)),
        _ => Err(DecodeError::OutOfRange {
            field,
            value,
            limit,
        }),
    }
}

/// Reads a block size. The index refuses one above its limit, and then reports that on every node.
fn block_size(reader: &mut MsgpackReader<'_>) -> Result<u32, DecodeError> {
    let size = optional_int(reader, "block_size", u32::MAX.into())?.unwrap_or(0);
    Ok(u32::try_from(size).unwrap_or(0))
}
