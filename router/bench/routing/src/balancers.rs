//! Load balancers that keep a key at one engine, and read no prompts. The key is the session id, or
//! else the conversation's key. A replica counts only its own open requests.

use foldhash::HashMap;
use kvindex_scheduler::Plan;

use crate::router::{Progress, Response, Routed, Router, World};
use crate::scenario::Scenario;
use crate::setup::Balancer;

pub(crate) struct KeyRouter<'a> {
    balancer: Balancer,
    scenario: &'a Scenario<'a>,
    /// The open requests, by replica and engine.
    open: Vec<Vec<u32>>,
    /// The time at which a replica has last chosen an engine by its load, by replica and engine.
    chosen_at: Vec<Vec<f64>>,
    /// The sticky table of all replicas. Maps a key to its engine and the time of its last request.
    table: HashMap<u64, (usize, f64)>,
    random: fastrand::Rng,
    routed: Vec<Routed>,
}

impl<'a> KeyRouter<'a> {
    pub(crate) fn new(balancer: Balancer, scenario: &'a Scenario<'a>) -> Self {
        Self {
            balancer,
            scenario,
            open: vec![vec![0; scenario.fleet.len()]; scenario.replicas],
            chosen_at: vec![vec![0.0; scenario.fleet.len()]; scenario.replicas],
            table: HashMap::default(),
            random: fastrand::Rng::with_seed(!scenario.seed),
            routed: Vec::new(),
        }
    }

    /// Rendezvous hashing over the engines below the bound. The bound is rounded as in Envoy.
    fn hash(&self, world: &World, replica: usize, key: u64, bound: f64) -> usize {
        let open = &self.open[replica][..world.joined];
        let all_slots = (bound * f64::from(open.iter().sum::<u32>() + 1)).ceil();
        let slots = (all_slots / open.len() as f64).ceil();
        let mut scores = fastrand::Rng::with_seed(key ^ self.scenario.seed << 32).fork();
        let scored = (0..open.len()).map(|engine| (scores.u64(..), engine));
        let best = scored
            .filter(|(_, engine)| f64::from(open[*engine]) <= slots)
            .max();
        best.expect("some engine has at most the mean load").1
    }

    /// HAProxy's `leastconn`, which takes engines with equal loads in turn.
    fn least_loaded(&mut self, world: &World, replica: usize) -> usize {
        let mut engines: Vec<_> = (0..world.joined).collect();
        self.random.shuffle(&mut engines);
        let rank = |engine: &usize| {
            (
                self.open[replica][*engine],
                self.chosen_at[replica][*engine].to_bits(),
            )
        };
        let engine = engines.into_iter().min_by_key(rank).unwrap_or(0);
        self.chosen_at[replica][engine] = world.now;
        engine
    }

    fn stick(&mut self, world: &World, replica: usize, key: u64, expiry_s: f64) -> usize {
        let engine = match self.table.get(&key) {
            Some((engine, used_at)) if world.now < used_at + expiry_s => *engine,
            _ => self.least_loaded(world, replica),
        };
        self.table.insert(key, (engine, world.now));
        engine
    }
}

impl Router for KeyRouter<'_> {
    fn arrive(&mut self, world: &World, replica: usize, number: usize) {
        let request = &self.scenario.requests[number];
        let key = request.session.unwrap_or(request.conversation);
        let engine = match self.balancer {
            Balancer::Hash { bound } => self.hash(world, replica, key, bound),
            Balancer::StickyTable { expiry_s } => self.stick(world, replica, key, expiry_s),
        };
        self.open[replica][engine] += 1;
        self.routed.push(Routed {
            request: number,
            plan: Plan::serve(engine),
        });
    }

    fn respond(&mut self, _now: f64, response: Response) {
        if response.progress == Progress::End {
            self.open[response.replica][response.engine] -= 1;
        }
    }

    fn advance(&mut self, _world: &World) {}

    fn take_routed(&mut self) -> Vec<Routed> {
        std::mem::take(&mut self.routed)
    }
}
