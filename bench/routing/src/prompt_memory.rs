//! What one replica of a gateway knows about prompts: the blocks that it has rendered, and where it has sent each turn.
//!
//! The product's rule decides when a prompt is rendered. Rendering takes no time, and the memory has no limit.

use foldhash::{HashMap, HashSet};
use kvindex_scheduler::internal::{LONG_PROMPT_TOKENS, PartRelation, RenderTime, RenderedPart};
use kvindex_scheduler::{EngineId, Hint};

use crate::trace::Request;

/// Tells conversations apart that have one key, as their first messages do in a gateway.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Dialogue {
    conversation: u64,
    user: Option<u64>,
}

impl Dialogue {
    fn of(request: &Request) -> Self {
        Self {
            conversation: request.conversation,
            user: request.user,
        }
    }
}

#[derive(Default)]
pub(crate) struct PromptMemory {
    /// By block: whether a rendered prompt has it.
    rendered: Vec<bool>,
    /// The last block of each rendered prompt.
    ends: HashSet<u64>,
    /// The dialogues with a rendered turn.
    dialogues: HashSet<Dialogue>,
    /// The last blocks of the prefixes that an engine has lacked.
    missed: HashSet<u64>,
    /// By a turn's last block.
    routes: HashMap<(Dialogue, u64), Hint>,
    /// By a conversation's key.
    last_engines: HashMap<u64, EngineId>,
}

impl PromptMemory {
    /// Renders a request if a gateway would. Returns the number of its blocks that the index is asked about.
    pub(crate) fn prepare(&mut self, request: &Request, block_tokens: u64) -> usize {
        let is_rendered = |block: &u64| self.rendered.get(*block as usize) == Some(&true);
        let known = request.blocks.partition_point(is_rendered);
        let render_time = match request.blocks[..known].last() {
            Some(last) if request.tokens >= u64::from(LONG_PROMPT_TOKENS) => {
                let part = RenderedPart {
                    length: known as u64 * block_tokens,
                    whole_length: request.tokens,
                    relation: self.relation(request, *last),
                    was_missed: self.missed.remove(last),
                };
                part.render_time()
            }
            _ => RenderTime::Now,
        };
        if render_time != RenderTime::Never {
            self.remember(request, known);
        }
        if render_time == RenderTime::Now {
            request.blocks.len()
        } else {
            known
        }
    }

    fn relation(&self, request: &Request, last_known: u64) -> PartRelation {
        if !request.has_history {
            PartRelation::Other
        } else if !self.dialogues.contains(&Dialogue::of(request)) {
            PartRelation::Opening
        } else if self.ends.contains(&last_known) {
            PartRelation::EarlierTurn
        } else {
            PartRelation::Other
        }
    }

    fn remember(&mut self, request: &Request, known: usize) {
        for block in request.blocks[known..].iter().map(|block| *block as usize) {
            self.rendered
                .resize(self.rendered.len().max(block + 1), false);
            self.rendered[block] = true;
        }
        self.ends.extend(request.blocks.last());
        self.dialogues.insert(Dialogue::of(request));
    }

    pub(crate) fn record_missed(&mut self, prefix: &[u64]) {
        self.missed.extend(prefix.last());
    }

    pub(crate) fn record_route(&mut self, request: &Request, engine: EngineId) {
        self.last_engines.insert(request.conversation, engine);
        if let Some(last) = request.blocks.last() {
            let hint = Hint::Sent(engine, request.tokens as u32);
            self.routes.insert((Dialogue::of(request), *last), hint);
        }
    }

    /// Returns where this replica has sent the longest earlier turn, or else the last request with the same key.
    pub(crate) fn previous_turn(&self, request: &Request, known_tokens: u32) -> Option<Hint> {
        let dialogue = Dialogue::of(request);
        let mut blocks = request.blocks.iter().rev();
        if let Some(hint) = blocks.find_map(|block| self.routes.get(&(dialogue, *block))) {
            return Some(*hint);
        }
        let engine = *self.last_engines.get(&request.conversation)?;
        Some(if request.has_history {
            Hint::Sent(engine, known_tokens)
        } else {
            Hint::SentOnly(engine, known_tokens)
        })
    }
}
