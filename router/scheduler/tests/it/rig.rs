//! A scheduler with a clock, and short ways to write prompts and offers.
//!
//! Tests name engines and requests by their numbers. Engines count from 0, and requests from 1.

use kvindex_scheduler::{
    Assignment, Cached, Candidate, DEFAULT_QUEUE_TIMEOUT, Decision, Ending, EngineId, EngineLoad,
    EngineRole, EngineScrape, Offer, Prefix, Request, RequestId, Scheduler,
};
use std::sync::Arc;
use std::time::Duration;

pub(crate) const BLOCK_TOKENS: u32 = 16;
/// The interval at which `Scheduler::tick` must be called while requests wait.
pub(crate) const TICK: Duration = Duration::from_millis(50);
pub(crate) const SECOND: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Rig {
    pub(crate) scheduler: Scheduler,
    pub(crate) now: Duration,
    submitted: u64,
}

impl Rig {
    pub(crate) fn new(engines: usize) -> Self {
        let mut rig = Self::default();
        for _ in 0..engines {
            let _ = rig.scheduler.add_engine(rig.now);
        }
        rig
    }

    /// Returns the id of the latest request.
    pub(crate) fn last(&self) -> RequestId {
        RequestId(self.submitted)
    }

    /// Submits a request. Returns `None` if it waits.
    pub(crate) fn submit(&mut self, request: Request, offer: &Offer) -> Option<Decision> {
        self.submitted += 1;
        let id = self.last();
        let result = self.scheduler.submit(self.now, id, request, offer.clone());
        result.unwrap().decision()
    }

    /// Submits a request that must wait.
    #[track_caller]
    pub(crate) fn enqueue(&mut self, request: Request, offer: &Offer) -> RequestId {
        assert_eq!(self.submit(request, offer), None, "the request must wait");
        self.last()
    }

    /// Submits a request that must get an engine at once.
    #[track_caller]
    pub(crate) fn assign(&mut self, request: Request, offer: &Offer) -> Assignment {
        match self.submit(request, offer) {
            Some(Decision::Assigned(assignment)) => assignment,
            other => panic!("request {} got {other:?}", self.submitted),
        }
    }

    /// Like `assign`, but returns only the engine that computes the prompt.
    #[track_caller]
    pub(crate) fn send(&mut self, request: Request, offer: &Offer) -> u32 {
        self.assign(request, offer).plan.first().engine.0
    }

    /// Sends a request and ends it.
    #[track_caller]
    pub(crate) fn serve(&mut self, request: Request, offer: &Offer) -> u32 {
        let engine = self.send(request, offer);
        self.finish(self.last(), Ending::Served);
        engine
    }

    /// Reports that a request was sent as planned, as the clients do within a second.
    pub(crate) fn report_sent(&mut self, id: RequestId) {
        let placement = self.scheduler.placement(id).unwrap();
        self.scheduler
            .announce(self.now, id, Request::default(), placement);
    }

    pub(crate) fn end_prefill(&mut self, id: RequestId) {
        self.scheduler.end_prefill(self.now, id);
    }

    /// Ends a prefill after the time that the scheduler expects, so that it learns no other speed.
    pub(crate) fn compute(&mut self, id: RequestId) {
        let engine = *self.scheduler.placement(id).unwrap().plan.first();
        let overhead = self.scheduler.prefill_time(0);
        assert_eq!(self.pass(overhead + self.load(engine.0).backlog), []);
        self.end_prefill(id);
    }

    pub(crate) fn finish(&mut self, id: RequestId, ending: Ending) {
        self.scheduler.finish(self.now, id, ending);
    }

    /// Records that an engine's metrics show this many running sequences.
    pub(crate) fn read(&mut self, engine: u32, running: u32) {
        let scrape = EngineScrape::default().with_running(running);
        self.scheduler
            .record_scrape(self.now, &[EngineId(engine)], scrape);
    }

    pub(crate) fn load(&self, engine: u32) -> EngineLoad {
        self.scheduler.load(EngineId(engine))
    }

    /// Returns the requests that leave the queue now, each with its engine.
    pub(crate) fn dispatch(&mut self) -> Vec<(u64, u32)> {
        let decisions = self.scheduler.dispatch(self.now).into_iter();
        let engines = decisions.map(|(id, decision)| match decision {
            Ok(Decision::Assigned(assignment)) => (id.0, assignment.plan.first().engine.0),
            other => panic!("request {} got {other:?}", id.0),
        });
        engines.collect()
    }

    /// Lets time pass. Returns the requests that leave the queue meanwhile, each with its engine.
    pub(crate) fn pass(&mut self, time: Duration) -> Vec<(u64, u32)> {
        let end = self.now + time;
        let mut dispatched = Vec::new();
        while self.now < end {
            self.now = end.min(self.now + TICK);
            self.scheduler.tick(self.now);
            dispatched.extend(self.dispatch());
        }
        dispatched
    }
}

/// A prompt. Two prompts with the same `text` begin alike.
#[derive(Clone)]
pub(crate) struct Prompt {
    pub(crate) hashes: Vec<u64>,
    pub(crate) tokens: u32,
    conversation: u64,
}

impl Prompt {
    /// Returns the first turn of the conversation `text`.
    pub(crate) fn new(text: u64, tokens: u32) -> Self {
        let empty = Self {
            hashes: Vec::new(),
            tokens: 0,
            conversation: text,
        };
        empty.followed_by(text, tokens)
    }

    /// Returns the first turn of the conversation `text`, which has this prompt as its system
    /// prompt.
    pub(crate) fn followed_by(&self, text: u64, tokens: u32) -> Self {
        let tokens = self.tokens + tokens;
        let mut hashes = self.hashes.clone();
        let blocks = hashes.len() as u64..u64::from(tokens / BLOCK_TOKENS);
        hashes.extend(blocks.map(|block| text << 32 | block));
        Self {
            hashes,
            tokens,
            conversation: text,
        }
    }

    /// Returns the next turn of the conversation.
    pub(crate) fn continued(&self, tokens: u32) -> Self {
        self.followed_by(self.conversation, tokens)
    }

    /// Returns a streamed request that may wait.
    pub(crate) fn request(&self) -> Request {
        Request {
            prefix: Prefix::new(&self.hashes, BLOCK_TOKENS, 0),
            conversation: Some(self.conversation),
            queue_timeout: DEFAULT_QUEUE_TIMEOUT,
            ..Request::matched(self.tokens)
        }
    }
}

/// Returns a streamed request that may wait.
pub(crate) fn request(text: u64, tokens: u32) -> Request {
    Prompt::new(text, tokens).request()
}

/// Offers the engines from 0 upwards, which have these many tokens of the prompt on their devices.
pub(crate) fn cached(tokens: &[u32]) -> Offer {
    let engines = (0..tokens.len() as u32).map(EngineId);
    let lengths = tokens.iter().copied().map(Cached::on_device);
    Offer {
        matches: engines.clone().zip(lengths).collect(),
        ..Offer::new(Arc::new(engines.map(Candidate::new).collect()))
    }
}

/// Offers this many engines, which have nothing of the prompt.
pub(crate) fn empty(engines: usize) -> Offer {
    cached(&vec![0; engines])
}

/// Offers one engine.
pub(crate) fn only(engine: u32) -> Offer {
    Offer::new(Arc::new(
        [Candidate::new(EngineId(engine))].into_iter().collect(),
    ))
}

/// Offers the engines from 0 upwards, each with its role, its group and its cached tokens.
pub(crate) fn in_groups(members: &[(EngineRole, &str, u32)]) -> Offer {
    let candidates = (0..).zip(members).map(|(number, member)| Candidate {
        role: member.0,
        group: Some(Arc::<str>::from(member.1)),
        ..Candidate::new(EngineId(number))
    });
    let lengths: Vec<_> = members.iter().map(|member| member.2).collect();
    Offer {
        matches: cached(&lengths).matches,
        ..Offer::new(Arc::new(candidates.collect()))
    }
}

/// Returns the offer without some of its engines.
pub(crate) fn excluding(offer: &Offer, engines: &[u32]) -> Offer {
    Offer {
        excluded: engines.iter().copied().map(EngineId).collect(),
        ..offer.clone()
    }
}
