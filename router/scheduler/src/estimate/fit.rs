//! Learns `time = a + b × x + c × y` for a fleet, and one factor for each engine.
//!
//! The fit minimises the squares of the relative errors, so that short and long samples count
//! alike. Each coefficient is kept as a multiple of its prior, which gives the three the same order
//! of magnitude.
//!
//! For example, two engines both need 30 ms per prompt plus 5 µs per token. One gets prompts of
//! 1,500 tokens, and the other of 30,000. Their mean times per token differ fourfold, but one line
//! fits both, so both factors are 1.

use std::time::Duration;

use crate::engine_set::EngineId;

const TERMS: usize = 3;
/// Weight of the prior, in samples. The prior only matters for terms that the samples cannot
/// distinguish.
const PRIOR_WEIGHT: f64 = 0.05;
/// Approximate window sizes in samples, for the fleet's fit and for an engine's factor.
const FLEET_WINDOW: f64 = 2000.0;
const ENGINE_WINDOW: f64 = 100.0;
/// Until the fleet has this many samples, errors are attributed to the prior rather than to an
/// engine.
const SETTLED_SAMPLES: u64 = 20;
/// Number of error-free pseudo-samples that bias an engine's factor towards 1.
const NEUTRAL_SAMPLES: f64 = 5.0;
/// Time constant of the decay of an engine's samples. They must decay, because an engine that looks
/// slow may receive no new ones.
const ENGINE_DECAY_TIME: Duration = Duration::from_secs(1800);
/// Samples are clamped to within this factor of the fit, to limit the effect of outliers.
const MAX_ERROR: f64 = 4.0;
/// Engine factors within this ratio of 1 are treated as 1, because such small differences are
/// mostly noise.
const NOISE: f64 = 1.15;
/// Lower bound on a coefficient, as a multiple of its prior.
const MIN_SCALE: f64 = 0.01;
/// Rounds of coordinate descent per sample. A few suffice, because the descent starts from the
/// previous solution.
const ROUNDS: usize = 4;

/// One measured time.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) engine: EngineId,
    pub(super) x: f64,
    pub(super) y: f64,
    pub(super) seconds: f64,
    /// Weight of the sample in its engine's factor, from 0 to 1.
    pub(super) engine_weight: f64,
}

#[derive(Debug)]
pub(super) struct Fit {
    prior: [f64; TERMS],
    /// The coefficients, as multiples of the prior.
    scale: [f64; TERMS],
    /// The normal equations: `squares × scale = products`.
    squares: [[f64; TERMS]; TERMS],
    products: [f64; TERMS],
    samples: u64,
    engines: Vec<Deviation>,
}

/// How an engine's samples differ from the fit.
#[derive(Debug, Clone, Copy)]
struct Deviation {
    /// The weighted sum of ln(measured ÷ fitted), and the sum of the weights.
    sum: f64,
    weight: f64,
    factor: f64,
}

impl Deviation {
    const NONE: Self = Self {
        sum: 0.0,
        weight: 0.0,
        factor: 1.0,
    };

    fn update_factor(&mut self) {
        let factor = (self.sum / (self.weight + NEUTRAL_SAMPLES)).exp();
        let is_noise = (1.0 / NOISE..NOISE).contains(&factor);
        self.factor = if is_noise { 1.0 } else { factor };
    }
}

impl Fit {
    /// Creates a fit from the priors for `a`, `b` and `c`, in seconds.
    pub(super) fn new(prior: [f64; TERMS]) -> Self {
        Self {
            prior,
            scale: [1.0; TERMS],
            squares: [[0.0; TERMS]; TERMS],
            products: [0.0; TERMS],
            samples: 0,
            engines: Vec::new(),
        }
    }

    /// Resets an engine's factor to 1, adding the engine if it is new.
    pub(super) fn reset_engine(&mut self, engine: EngineId) {
        let count = self.engines.len().max(engine.index() + 1);
        self.engines.resize(count, Deviation::NONE);
        self.engines[engine.index()] = Deviation::NONE;
    }

    /// Returns `a` for a typical engine.
    pub(super) fn constant(&self) -> f64 {
        self.prior[0] * self.scale[0]
    }

    /// Returns `b × x + c × y` for a typical engine.
    pub(super) fn variable(&self, x: f64, y: f64) -> f64 {
        self.prior[1] * self.scale[1] * x + self.prior[2] * self.scale[2] * y
    }

    /// Returns how many times longer an engine takes than a typical one.
    pub(super) fn factor(&self, engine: EngineId) -> f64 {
        self.engines[engine.index()].factor
    }

    pub(super) fn has_samples(&self) -> bool {
        self.samples > 0
    }

    pub(super) fn is_settled(&self) -> bool {
        self.samples > SETTLED_SAMPLES
    }

    pub(super) fn record(&mut self, sample: Sample) {
        let fitted = self.constant() + self.variable(sample.x, sample.y);
        let terms = [
            self.prior[0],
            self.prior[1] * sample.x,
            self.prior[2] * sample.y,
        ];
        let usual = sample.seconds / self.factor(sample.engine);
        let usual = usual.clamp(fitted / MAX_ERROR, fitted * MAX_ERROR);
        let kept = 1.0 - 1.0 / FLEET_WINDOW;
        for (row, term) in terms.iter().enumerate() {
            for (square, other) in self.squares[row].iter_mut().zip(terms) {
                *square = kept * *square + term * other / (fitted * usual);
            }
            self.products[row] = kept * self.products[row] + term / fitted;
        }
        self.solve();
        self.samples += 1;
        if !self.is_settled() {
            return;
        }
        let error = (sample.seconds / fitted).clamp(1.0 / MAX_ERROR, MAX_ERROR);
        let kept = 1.0 - sample.engine_weight / ENGINE_WINDOW;
        let deviation = &mut self.engines[sample.engine.index()];
        deviation.sum = kept * deviation.sum + sample.engine_weight * error.ln();
        deviation.weight = kept * deviation.weight + sample.engine_weight;
    }

    /// Solves the normal equations by coordinate descent, which can keep the coefficients positive.
    fn solve(&mut self) {
        for row in (0..TERMS).cycle().take(ROUNDS * TERMS) {
            let others = (0..TERMS).filter(|column| *column != row);
            let explained: f64 = others
                .map(|column| self.squares[row][column] * self.scale[column])
                .sum();
            let scale = (self.products[row] + PRIOR_WEIGHT - explained)
                / (self.squares[row][row] + PRIOR_WEIGHT);
            self.scale[row] = scale.max(MIN_SCALE);
        }
    }

    /// Updates the engines' factors. An error common to all engines is attributed to the fit.
    /// O(engines).
    pub(super) fn update_factors(&mut self, elapsed: Duration) {
        let sum: f64 = self.engines.iter().map(|engine| engine.sum).sum();
        let weight: f64 = self.engines.iter().map(|engine| engine.weight).sum();
        if weight == 0.0 {
            return;
        }
        let kept = (-elapsed.div_duration_f64(ENGINE_DECAY_TIME)).exp();
        for engine in self.engines.iter_mut().filter(|engine| engine.weight > 0.0) {
            engine.sum = kept * (engine.sum - engine.weight * sum / weight);
            engine.weight *= kept;
            engine.update_factor();
        }
    }
}
