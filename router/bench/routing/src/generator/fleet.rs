//! The engines of a scenario.

use kvindex_emulator::model::{AnswerMemory, ModelSpec, Stages, StepCost};

use super::dice::Dice;
use super::load::Load;
use crate::traffic::REMOTE_TOKEN_S;

/// The lowest limit on running requests.
pub(super) const MIN_SLOTS: usize = 16;
/// A fleet is above its capacity if a token of an answer takes longer than this many steps of an
/// idle engine.
pub(super) const MAX_STEPS_PER_TOKEN: f64 = 8.0;

/// Two sorts of engines, which alternate. They are equal in about two of five fleets.
#[derive(Debug, Clone)]
pub(crate) struct Fleet {
    pub(crate) engines: usize,
    /// The number of engines that join during the run. They are the last ones.
    pub(crate) late_engines: usize,
    /// The faster sort, with the smaller cache and the fewer slots of the two.
    pub(crate) base: ModelSpec,
    /// The factor on the times of every second engine.
    pub(crate) slowness: f64,
    pub(crate) caches: Inequality,
    pub(crate) slots: Inequality,
}

/// The factors on a size, for the engines with even and with odd numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Inequality([usize; 2]);

impl Inequality {
    pub(crate) const NONE: Self = Self([1, 1]);

    fn draw(probability: f64, dice: &mut Dice) -> Self {
        if !dice.chance(probability) {
            return Self::NONE;
        }
        Self(dice.choose(&[[1, 2], [1, 4], [2, 1], [4, 1]]))
    }

    fn describe(self, size: usize) -> String {
        if self == Self::NONE {
            return size.to_string();
        }
        format!("{}/{}", size * self.0[0], size * self.0[1])
    }
}

/// A rough calculation of one engine at its capacity, with a perfect cache.
pub(super) struct Throughput {
    pub(super) requests_per_s: f64,
    /// The mean seconds of an answer.
    pub(super) answer_s: f64,
}

impl Fleet {
    pub(super) fn draw(load: &Load, stages: Stages, dice: &mut Dice) -> Self {
        // From a small dense model or a mixture of experts (0) to a large dense model (1).
        let size = dice.uniform(0.0..1.0);
        let between = |small: f64, large: f64| small * (large / small).powf(size);
        let lengths = load
            .requests
            .iter()
            .map(|request| request.tokens + request.output);
        let min_cache_tokens = 2 * lengths.max().unwrap_or(0);
        let cache_tokens = min_cache_tokens.max(dice.scale(200e3..3e6) as u64);
        let has_linear_attention = dice.chance(0.15);
        let base = ModelSpec {
            answer_memory: AnswerMemory::Growing,
            slots: dice.choose(&[MIN_SLOTS, 32, 64, 128, 256, 512]),
            step_tokens: dice.choose(&[4096, 8192, 8192, 16_384]),
            step_s: between(5e-3, 20e-3) * dice.scale(0.75..1.5),
            token_s: between(8e-6, 140e-6),
            context_s: between(8e-9, 32e-9) * dice.scale(0.4..2.0),
            attention_position: if has_linear_attention {
                500_000.0
            } else {
                dice.scale(8192.0..65_536.0)
            },
            ..ModelSpec::new(
                (cache_tokens / load.block_tokens) as usize,
                load.block_tokens,
                stages,
            )
        };
        Self {
            // Long runs make large fleets smaller, so those are drawn more often.
            engines: dice.scale(2.0..48.0).round().min(32.0) as usize,
            late_engines: 0,
            base,
            slowness: if dice.chance(0.3) {
                dice.scale(1.3..3.0)
            } else {
                1.0
            },
            caches: Inequality::draw(0.3, dice),
            slots: Inequality::draw(0.15, dice),
        }
    }

    pub(crate) fn spec(&self, engine: usize) -> ModelSpec {
        let sort = engine % 2;
        ModelSpec {
            cache_blocks: self.base.cache_blocks * self.caches.0[sort],
            slots: self.base.slots * self.slots.0[sort],
            slowness: [1.0, self.slowness][sort],
            ..self.base
        }
    }

    pub(super) fn early_engines(&self) -> usize {
        self.engines - self.late_engines
    }

    /// `matches` are the load's ideal matches.
    pub(super) fn throughput(&self, load: &Load, matches: &[u64]) -> Throughput {
        let spec = &self.base;
        let mut work_s = 0.0;
        let mut output = 0.0;
        // The sum over all generated tokens of the memory that their request takes.
        let mut memory = 0.0;
        for (request, cached) in load.requests.iter().zip(matches) {
            let answer = if spec.stages == Stages::Prefill {
                1.0
            } else {
                request.output as f64
            };
            let context = request.tokens as f64 + answer / 2.0;
            let generated = answer * f64::from(request.client.choices);
            work_s += spec.prefill_s(request.tokens) - spec.prefill_s(*cached);
            work_s += generated * (spec.token_s + spec.context_s * context);
            // Running requests share about half of what they have cached.
            memory += generated * (context - *cached as f64 / 2.0);
            output += generated;
        }
        let batch = (spec.cache_tokens() as f64 * output / memory).min(spec.slots as f64);
        let step_s = (spec.step_s + batch * work_s / output).min(MAX_STEPS_PER_TOKEN * spec.step_s);
        let working_share = 1.0 - spec.step_s / step_s;
        let token_s = if spec.stages == Stages::Prefill {
            REMOTE_TOKEN_S
        } else {
            step_s
        };
        Throughput {
            requests_per_s: working_share * load.requests.len() as f64 / work_s,
            answer_s: token_s * load.mean(|request| request.output as f64),
        }
    }

    /// Returns the share of an engine's work that goes into prompts, with a perfect cache.
    pub(super) fn prefill_share(&self, load: &Load) -> f64 {
        let spec = &self.base;
        let mut prefill_s = 0.0;
        let mut decode_s = 0.0;
        for (request, cached) in load.requests.iter().zip(load.ideal_matches()) {
            let generated = request.output as f64 * f64::from(request.client.choices);
            prefill_s += spec.prefill_s(request.tokens) - spec.prefill_s(cached);
            decode_s += generated * (spec.token_s + spec.context_s * request.tokens as f64);
        }
        prefill_s / (prefill_s + decode_s)
    }

    pub(super) fn describe(&self) -> String {
        let spec = &self.base;
        let mut text = format!(
            "{} engines, {:.0} µs a token, {:.0} ms a step, {} slots, {}k cache",
            self.engines,
            spec.token_s * 1e6,
            spec.step_s * 1e3,
            self.slots.describe(spec.slots),
            self.caches.describe(spec.cache_tokens() as usize / 1000),
        );
        if self.slowness > 1.0 {
            text += &format!(", every second {:.1} × slower", self.slowness);
        }
        if spec.step_cost == StepCost::Roofline {
            text += ", roofline cost";
        }
        if self.late_engines > 0 {
            text += &format!(", {} late", self.late_engines);
        }
        if spec.stages == Stages::Prefill {
            text += ", prefill only";
        }
        text
    }
}
