//! The ways in which the clients of a scenario differ from the usual one.

use super::dice::Dice;
use crate::client::{Client, Delivery, Lookup, Path};
use crate::trace::Request;

/// Each share is one of the users, and is 0 in most scenarios.
#[derive(Debug, Clone)]
pub(crate) struct ClientMix {
    /// Sent to engines directly.
    pub(crate) direct_share: f64,
    /// The share of the engines that get those.
    direct_engines_share: f64,
    pub(crate) unstreamed_share: f64,
    pub(crate) unmatched_share: f64,
    /// With `choices` answers.
    pub(crate) choices_share: f64,
    choices: u32,
    pub(crate) flows: Flows,
    seed: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flows {
    One,
    PerConversation,
}

impl ClientMix {
    pub(super) fn draw(dice: &mut Dice) -> Self {
        let mut sometimes = |probability, shares: &[f64]| {
            if dice.chance(probability) {
                dice.choose(shares)
            } else {
                0.0
            }
        };
        Self {
            direct_share: sometimes(0.15, &[0.1, 0.2, 0.3]),
            unstreamed_share: sometimes(0.2, &[0.3, 1.0]),
            unmatched_share: sometimes(0.12, &[0.1, 0.3, 1.0]),
            choices_share: sometimes(0.12, &[0.1, 0.3]),
            direct_engines_share: dice.choose(&[0.5, 1.0]),
            choices: dice.choose(&[2, 4, 8]),
            flows: if dice.chance(0.25) {
                Flows::PerConversation
            } else {
                Flows::One
            },
            seed: dice.seed(),
        }
    }

    /// Sets the client of each request. Direct requests go to some of the first `engines`.
    pub(super) fn apply(&self, requests: &mut [Request], engines: usize) {
        let direct_engines = (self.direct_engines_share * engines as f64).ceil() as usize;
        for request in requests {
            let user = request.user.unwrap_or(request.conversation);
            let dice = &mut Dice::new(self.seed ^ user);
            let mut client = Client::default();
            if dice.chance(self.unstreamed_share) {
                client.delivery = Delivery::Whole;
            }
            if dice.chance(self.unmatched_share) {
                client.lookup = Lookup::Missing;
            }
            if dice.chance(self.choices_share) {
                client.choices = self.choices;
            }
            if dice.chance(self.direct_share) {
                client.path = Path::Direct(dice.below(direct_engines));
            }
            if self.flows == Flows::PerConversation {
                client.flow = user;
            }
            request.client = client;
        }
    }

    pub(super) fn describe(&self) -> Vec<String> {
        let shares = [
            (
                self.direct_share,
                format!(
                    "direct to {:.0} % of the engines",
                    100.0 * self.direct_engines_share
                ),
            ),
            (self.unstreamed_share, "not streamed".to_owned()),
            (self.unmatched_share, "without a match".to_owned()),
            (self.choices_share, format!("with {} choices", self.choices)),
        ];
        let present = shares.iter().filter(|(share, _)| *share > 0.0);
        let mut parts: Vec<_> = present
            .map(|(share, text)| format!("{:.0} % {text}", 100.0 * share))
            .collect();
        if self.flows == Flows::PerConversation {
            parts.push("many flows".to_owned());
        }
        parts
    }
}
