//! Priorities and fair shares in a saturated fleet.
//!
//! Each client sends its next request when the last one has ended. So the fleet stays saturated,
//! but the waits stay below the queue's timeout. No two prompts share a block.

use kvindex_bench_output::Results;
use kvindex_emulator::model::{AnswerMemory, ModelSpec, Stages};

use super::Bench;
use crate::client::Client;
use crate::figures::{Run, Served, mean};
use crate::generator::dice::Dice;
use crate::scenario::{Balancing, Member, Scenario};
use crate::setup::{Peer, Routing};
use crate::trace::{BLOCK_TOKENS, Request};
use crate::traffic::{Start, Traffic};

const ENGINES: usize = 4;
/// Large enough that memory is never the limit.
const CACHE_BLOCKS: usize = 4000;
/// Clients start within the ramp, and are measured from the end of the warm-up to the end. In
/// seconds.
const RAMP_S: f64 = 10.0;
const WARM_UP_S: f64 = 30.0;
const END_S: f64 = 150.0;
/// The requests that each client has ready. None gets that far.
const TURNS: usize = 100;
/// Lengths are uniform between these factors on their mean.
const LENGTH_FACTORS: std::ops::Range<f64> = 0.5..1.5;
/// The share of the requests with high priority.
const HIGH_SHARE: f64 = 0.25;

/// What saturates the fleet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bottleneck {
    pub(crate) name: &'static str,
    /// Mean lengths in tokens.
    prompt: f64,
    answer: f64,
    slots: usize,
    /// The number of clients that suffices to saturate the fleet.
    clients: f64,
}

pub(crate) const BOTTLENECKS: [Bottleneck; 3] = [
    Bottleneck {
        name: "long prompts",
        prompt: 8000.0,
        answer: 4.0,
        slots: 256,
        clients: 24.0,
    },
    Bottleneck {
        name: "short prompts",
        prompt: 800.0,
        answer: 4.0,
        slots: 256,
        clients: 200.0,
    },
    Bottleneck {
        name: "slots",
        prompt: 400.0,
        answer: 250.0,
        slots: 16,
        clients: 64.0,
    },
];

/// The clients of one flow, as factors on the numbers of a bottleneck.
#[derive(Debug, Clone, Copy)]
struct Demand {
    clients: f64,
    length: f64,
}

/// Two flows, each of which could use the whole fleet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Contest {
    pub(crate) name: &'static str,
    flows: [Demand; 2],
}

pub(crate) const CONTESTS: [Contest; 2] = [
    Contest {
        name: "3 × the clients",
        flows: [
            Demand {
                clients: 3.0,
                length: 1.0,
            },
            Demand {
                clients: 1.0,
                length: 1.0,
            },
        ],
    },
    Contest {
        name: "4 × the lengths",
        flows: [
            Demand {
                clients: 1.5,
                length: 2.0,
            },
            Demand {
                clients: 1.5,
                length: 0.5,
            },
        ],
    },
];

/// The mean times to first token in seconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Waits {
    pub(crate) high_s: f64,
    pub(crate) rest_s: f64,
}

impl Bottleneck {
    /// Returns the requests of all clients. Each client is a session.
    fn requests(&self, flows: &[Demand], dice: &mut Dice) -> Vec<Request> {
        let mut requests = Vec::new();
        let mut next_block = 0;
        for (demand, flow) in flows.iter().zip(0..) {
            let turns = (demand.clients * self.clients) as usize * TURNS;
            for number in requests.len()..requests.len() + turns {
                let mut length =
                    |mean: f64| (mean * demand.length * dice.uniform(LENGTH_FACTORS)).ceil() as u64;
                let tokens = length(self.prompt);
                let blocks = next_block..next_block + tokens / BLOCK_TOKENS;
                next_block = blocks.end;
                requests.push(Request {
                    number,
                    tokens,
                    output: length(self.answer),
                    blocks: blocks.collect(),
                    session: Some((number / TURNS) as u64),
                    conversation: number as u64,
                    client: Client {
                        flow,
                        ..Client::default()
                    },
                    ..Request::default()
                });
            }
        }
        requests
    }

    /// Each flow has its own replica.
    fn run(&self, requests: &[Request], routing: Routing, dice: &mut Dice) -> Run {
        let spec = ModelSpec {
            slots: self.slots,
            answer_memory: AnswerMemory::Growing,
            ..ModelSpec::new(CACHE_BLOCKS, BLOCK_TOKENS, Stages::PrefillAndDecode)
        };
        let start = |request| Start {
            at_s: dice.uniform(0.0..RAMP_S),
            request,
        };
        let traffic = Traffic {
            starts: (0..requests.len()).step_by(TURNS).map(start).collect(),
            spare_sessions: None,
            measured: WARM_UP_S..END_S,
        };
        let scenario = Scenario {
            replicas: 2,
            balancing: Balancing::ByFlow,
            ..Scenario::new(requests, vec![Member::from_start(spec); ENGINES], traffic)
        };
        scenario.run(routing)
    }

    /// Gives some requests of one flow a high priority.
    pub(crate) fn waits(&self, routing: Routing) -> Waits {
        let dice = &mut Dice::new(1);
        let mut requests = self.requests(
            &[Demand {
                clients: 3.0,
                length: 1.0,
            }],
            dice,
        );
        for request in &mut requests {
            request.client.priority = i32::from(dice.chance(HIGH_SHARE));
        }
        let run = self.run(&requests, routing, dice);
        let wait_s = |priority| {
            let members = run
                .measured()
                .filter(|served| requests[served.request].client.priority == priority);
            mean(members.map(Served::wait_s))
        };
        Waits {
            high_s: wait_s(1),
            rest_s: wait_s(0),
        }
    }

    /// Returns how the two flows share the computed tokens.
    pub(crate) fn shares(&self, contest: &Contest, routing: Routing) -> Shares {
        let dice = &mut Dice::new(1);
        let requests = self.requests(&contest.flows, dice);
        let run = self.run(&requests, routing, dice);
        let mut tokens = [0.0; 2];
        for served in run
            .served
            .iter()
            .filter(|served| run.measured.contains(&served.first_token_s))
        {
            tokens[requests[served.request].client.flow as usize] +=
                (served.tokens + served.output) as f64;
        }
        let all = tokens[0] + tokens[1];
        Shares {
            first_flow: tokens[0] / all,
            tokens_per_s: all / (END_S - WARM_UP_S),
        }
    }
}

/// The computed tokens of a contest.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Shares {
    /// The share of the flow that asks for more.
    pub(crate) first_flow: f64,
    /// Of both flows.
    pub(crate) tokens_per_s: f64,
}

const LEAST_REQUESTS: Routing = Routing::Peer(Peer::LeastRequests);

/// Measures priorities and fair shares at each bottleneck.
pub fn measure(bench: &Bench) -> Results {
    let mut results = Results::default();
    let policies = [Routing::Scheduler, LEAST_REQUESTS];
    let waits = bench.measure_all(&BOTTLENECKS, |bottleneck| {
        policies.map(|routing| bottleneck.waits(routing))
    });
    for (bottleneck, [ours, plain]) in BOTTLENECKS.iter().zip(waits) {
        results
            .row("priorities")
            .set("saturated by", bottleneck.name)
            .set("high priority, s", ours.high_s)
            .set("the rest, s", ours.rest_s)
            .set("ratio", ours.high_s / ours.rest_s)
            .set("the rest with least requests, s", plain.rest_s);
    }
    for contest in &CONTESTS {
        let measure =
            |bottleneck: &Bottleneck| policies.map(|routing| bottleneck.shares(contest, routing));
        for (bottleneck, [ours, plain]) in BOTTLENECKS
            .iter()
            .zip(bench.measure_all(&BOTTLENECKS, measure))
        {
            results
                .row("fair shares")
                .set("saturated by", bottleneck.name)
                .set("the first flow has", contest.name)
                .set("its share, %", 100.0 * ours.first_flow)
                .set("with least requests, %", 100.0 * plain.first_flow)
                .set(
                    "all tokens ÷ least requests",
                    ours.tokens_per_s / plain.tokens_per_s,
                );
        }
    }
    results
}
