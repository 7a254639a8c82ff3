//! What one replica of a gateway knows about prompts: the blocks that it has rendered, and where it
//! has sent each turn.
//!
//! The product's rule decides when a prompt is rendered. The memory has no limit.

use std::collections::BTreeMap;

use foldhash::{HashMap, HashSet};
use kvindex_scheduler::internal::{LONG_PROMPT_TOKENS, PartRelation, RenderTime, RenderedPart};
use kvindex_scheduler::{EngineId, Hint};

use crate::trace::Request;

/// A gateway does not render a prompt below 2 KiB, which is about this many tokens.
const SHORT_PROMPT_TOKENS: u64 = 512;
/// Seconds for a call to an engine's tokenizer, and for each token of it.
/// `router/bench/gateway/README.md` measures 361 ms for 100,000 tokens.
const RENDER_CALL_S: f64 = 0.003;
const RENDER_TOKEN_S: f64 = 3.6e-6;
/// A gateway delays a rendering for which no request waits by this many seconds for each token.
const RENDER_DELAY_TOKEN_S: f64 = 5e-6;

/// Returns the seconds that an engine takes to return a prompt's token ids.
pub(crate) fn render_seconds(request: &Request) -> f64 {
    RENDER_CALL_S + RENDER_TOKEN_S * request.tokens as f64
}

/// What a gateway has of a prompt when it calls `Schedule`.
pub(crate) struct PreparedPrompt {
    /// The number of its blocks that the index is asked about.
    pub(crate) known_blocks: usize,
    /// Seconds for which the request has waited for its token ids.
    pub(crate) waited_s: f64,
}

/// Tells conversations apart that have one key, as their first messages do in a gateway.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Dialogue {
    conversation: u64,
    user: Option<u64>,
}

impl Dialogue {
    fn from_request(request: &Request) -> Self {
        Self {
            conversation: request.conversation,
            user: request.user,
        }
    }
}

#[derive(Default)]
pub(crate) struct PromptMemory<'a> {
    /// The prompts that an engine is rendering, by the bits of the time at which it ends, and by
    /// their number.
    rendering: BTreeMap<(u64, usize), &'a Request>,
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

impl<'a> PromptMemory<'a> {
    /// Renders a request if a gateway would.
    pub(crate) fn prepare(
        &mut self,
        now: f64,
        request: &'a Request,
        block_tokens: u64,
    ) -> PreparedPrompt {
        while let Some(first) = self.rendering.first_entry()
            && first.key().0 <= now.to_bits()
        {
            let rendered = first.remove();
            self.remember(rendered);
        }
        if request.tokens < SHORT_PROMPT_TOKENS {
            return PreparedPrompt {
                known_blocks: 0,
                waited_s: 0.0,
            };
        }
        let known = self.known_blocks(request);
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
        let tokens = request.tokens as f64;
        let render_s = render_seconds(request);
        if render_time == RenderTime::Now {
            self.render(now + render_s, request);
            return PreparedPrompt {
                known_blocks: request.blocks.len(),
                waited_s: render_s,
            };
        }
        if render_time == RenderTime::Later {
            self.render(now + RENDER_DELAY_TOKEN_S * tokens + render_s, request);
        }
        PreparedPrompt {
            known_blocks: known,
            waited_s: 0.0,
        }
    }

    fn render(&mut self, ends_at: f64, request: &'a Request) {
        self.rendering
            .insert((ends_at.to_bits(), request.number), request);
    }

    fn known_blocks(&self, request: &Request) -> usize {
        let is_rendered = |block: &u64| self.rendered.get(*block as usize) == Some(&true);
        request.blocks.partition_point(is_rendered)
    }

    fn relation(&self, request: &Request, last_known: u64) -> PartRelation {
        if !request.has_history {
            PartRelation::Other
        } else if !self.dialogues.contains(&Dialogue::from_request(request)) {
            PartRelation::Opening
        } else if self.ends.contains(&last_known) {
            PartRelation::EarlierTurn
        } else {
            PartRelation::Other
        }
    }

    fn remember(&mut self, request: &Request) {
        let known = self.known_blocks(request);
        for block in request.blocks[known..].iter().map(|block| *block as usize) {
            self.rendered
                .resize(self.rendered.len().max(block + 1), false);
            self.rendered[block] = true;
        }
        self.ends.extend(request.blocks.last());
        self.dialogues.insert(Dialogue::from_request(request));
    }

    pub(crate) fn record_missed(&mut self, prefix: &[u64]) {
        self.missed.extend(prefix.last());
    }

    pub(crate) fn record_route(&mut self, request: &Request, engine: EngineId) {
        self.last_engines.insert(request.conversation, engine);
        if let Some(last) = request.blocks.last() {
            let hint = Hint::Sent(engine, request.tokens as u32);
            self.routes
                .insert((Dialogue::from_request(request), *last), hint);
        }
    }

    /// Returns where this replica has sent the longest earlier turn, or else the last request with
    /// the same key.
    pub(crate) fn previous_turn(&self, request: &Request, known_tokens: u32) -> Option<Hint> {
        let dialogue = Dialogue::from_request(request);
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
