//! The steps that serve a request.

use std::convert::Infallible;
use std::fmt;

/// The steps that serve a request, such as "pull from A, prefill at B, decode at C".
///
/// `E` is whatever names an engine: an [`EngineId`](crate::EngineId), a [`Target`](crate::Target),
/// or your own type. A plan has an optional pull, and then either one engine that serves the
/// request, or a prefill and a decode engine. No other list of steps can be built.
///
/// ```
/// use kvindex_scheduler::{Plan, Pull};
///
/// let plan = Plan::pair("b", "c").with_pull(Pull { source: "a", tokens: 4000 });
/// let names: Vec<_> = plan.steps().map(|step| step.name()).collect();
/// assert_eq!(names, ["pull", "prefill", "decode"]);
/// assert_eq!((*plan.first(), *plan.responder()), ("b", "c"));
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Plan<E> {
    pull: Option<Pull<E>>,
    first: E,
    decoder: Option<E>,
}

/// One step of a [`Plan`]. A caller cannot skip a step that it does not know, so this enum is
/// exhaustive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step<E> {
    /// The engine of the next step fetches a prefix of the prompt from a peer.
    Pull(Pull<E>),
    /// The engine computes the prompt, and leaves the response to the next step.
    Prefill(E),
    /// The engine takes the computed prompt, and generates the response.
    Decode(E),
    /// The engine computes the prompt and generates the response.
    Serve(E),
}

/// The fetching of a prefix from another engine's host tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Pull<E> {
    /// The engine that holds the prefix. It receives no request.
    pub source: E,
    /// The number of tokens to transfer: the source's prefix minus the match of the engine that
    /// pulls.
    pub tokens: u32,
}

/// The error returned when a list of steps is not a valid plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidPlan;

impl fmt::Display for InvalidPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the steps are no plan: give `serve`, or `prefill` and `decode`, after at most one `pull`")
    }
}

impl std::error::Error for InvalidPlan {}

impl<E> Step<E> {
    /// Returns the engine that the step names. For a pull, that is its source.
    #[must_use]
    pub fn engine(&self) -> &E {
        match self {
            Self::Pull(pull) => &pull.source,
            Self::Prefill(engine) | Self::Decode(engine) | Self::Serve(engine) => engine,
        }
    }

    /// Returns the step's name, for responses and logs.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Pull(_) => "pull",
            Self::Prefill(_) => "prefill",
            Self::Decode(_) => "decode",
            Self::Serve(_) => "serve",
        }
    }
}

impl<E> Plan<E> {
    /// Creates a plan in which one engine computes the prompt and generates the response.
    #[must_use]
    pub fn serve(engine: E) -> Self {
        Self {
            pull: None,
            first: engine,
            decoder: None,
        }
    }

    /// Creates a plan in which one engine computes the prompt, and another generates the response.
    #[must_use]
    pub fn pair(prefill: E, decode: E) -> Self {
        Self {
            pull: None,
            first: prefill,
            decoder: Some(decode),
        }
    }

    /// Sets what the [first](Self::first) engine pulls before it computes the rest of the prompt.
    #[must_use]
    pub fn with_pull(mut self, pull: impl Into<Option<Pull<E>>>) -> Self {
        self.pull = pull.into();
        self
    }

    /// Removes the pull. The first engine then computes those tokens.
    #[must_use]
    pub fn without_pull(mut self) -> Self {
        self.pull = None;
        self
    }

    /// Creates a plan from its steps.
    ///
    /// # Errors
    /// Returns [`InvalidPlan`] unless the steps are `Serve`, or `Prefill` and `Decode`, after at
    /// most one `Pull`.
    pub fn from_steps(steps: impl IntoIterator<Item = Step<E>>) -> Result<Self, InvalidPlan> {
        let mut steps = steps.into_iter().fuse();
        let (pull, first) = match steps.next() {
            Some(Step::Pull(pull)) => (Some(pull), steps.next()),
            first => (None, first),
        };
        let plan = match (first, steps.next(), steps.next()) {
            (Some(Step::Serve(engine)), None, None) => Self::serve(engine),
            (Some(Step::Prefill(prefill)), Some(Step::Decode(decode)), None) => {
                Self::pair(prefill, decode)
            }
            _ => return Err(InvalidPlan),
        };
        Ok(plan.with_pull(pull))
    }
}

impl<E> Plan<E> {
    /// Returns the steps in their order.
    pub fn steps(&self) -> impl Iterator<Item = Step<&E>> {
        self.as_ref().into_steps()
    }

    /// Returns the steps in their order, by value.
    pub fn into_steps(self) -> impl Iterator<Item = Step<E>> {
        let first = match self.decoder {
            Some(_) => Step::Prefill(self.first),
            None => Step::Serve(self.first),
        };
        let pull = self.pull.map(Step::Pull);
        let decode = self.decoder.map(Step::Decode);
        [pull, Some(first), decode].into_iter().flatten()
    }

    /// Returns the engine that gets the request first. It carries out the pull, and computes the
    /// prompt.
    #[must_use]
    pub fn first(&self) -> &E {
        &self.first
    }

    /// Returns the engine that generates the response.
    #[must_use]
    pub fn responder(&self) -> &E {
        self.decoder.as_ref().unwrap_or(&self.first)
    }

    /// Returns the decode engine of a pair.
    #[must_use]
    pub fn decoder(&self) -> Option<&E> {
        self.decoder.as_ref()
    }

    /// Returns true if the plan has a prefill and a decode step.
    #[must_use]
    pub fn is_pair(&self) -> bool {
        self.decoder.is_some()
    }

    /// Returns the pull, if there is one.
    #[must_use]
    pub fn pull(&self) -> Option<&Pull<E>> {
        self.pull.as_ref()
    }

    /// Returns the tokens of the pull, or 0 without one.
    #[must_use]
    pub fn pulled_tokens(&self) -> u32 {
        self.pull.as_ref().map_or(0, |pull| pull.tokens)
    }

    /// Returns the engines that get the request, in their order. The source of a pull is not among
    /// them.
    pub fn engines(&self) -> impl Iterator<Item = &E> {
        std::iter::once(&self.first).chain(&self.decoder)
    }
}

impl<E> Plan<E> {
    /// Returns a plan that borrows this one's engines.
    #[must_use]
    pub fn as_ref(&self) -> Plan<&E> {
        Plan {
            pull: self.pull.as_ref().map(|pull| Pull {
                source: &pull.source,
                tokens: pull.tokens,
            }),
            first: &self.first,
            decoder: self.decoder.as_ref(),
        }
    }

    /// Returns the same steps with each engine converted, the source included.
    #[must_use]
    pub fn map<T>(self, mut convert: impl FnMut(E) -> T) -> Plan<T> {
        let Ok(plan) = self.try_map(|engine| Ok::<T, Infallible>(convert(engine)));
        plan
    }

    /// Returns the same steps with each engine converted, the source included.
    ///
    /// # Errors
    /// Returns the first error of `convert`.
    pub fn try_map<T, X>(self, mut convert: impl FnMut(E) -> Result<T, X>) -> Result<Plan<T>, X> {
        let pull = match self.pull {
            Some(Pull { source, tokens }) => Some(Pull {
                source: convert(source)?,
                tokens,
            }),
            None => None,
        };
        Ok(Plan {
            pull,
            first: convert(self.first)?,
            decoder: self.decoder.map(convert).transpose()?,
        })
    }

    /// Returns the same steps with each engine looked up, or `None` if an engine that gets the
    /// request is not found.
    ///
    /// If only the source is not found, the plan loses its pull, because a request does not need
    /// one.
    #[must_use]
    pub fn filter_map<T>(self, mut find: impl FnMut(E) -> Option<T>) -> Option<Plan<T>> {
        let pull = self.pull.and_then(|Pull { source, tokens }| {
            let source = find(source)?;
            Some(Pull { source, tokens })
        });
        let first = find(self.first)?;
        let plan = match self.decoder {
            Some(decoder) => Plan::pair(first, find(decoder)?),
            None => Plan::serve(first),
        };
        Some(plan.with_pull(pull))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PULL: Pull<u8> = Pull {
        source: 0,
        tokens: 7,
    };

    #[test]
    fn only_four_lists_of_steps_are_plans_and_each_reads_as_it_was_written() {
        let kinds = [
            Step::Pull(PULL),
            Step::Prefill(1),
            Step::Decode(2),
            Step::Serve(3),
        ];
        let mut plans = Vec::new();
        for length in 0..=4 {
            for number in 0..4_usize.pow(length) {
                let steps = (0..length).map(|position| kinds[number / 4_usize.pow(position) % 4]);
                if let Ok(plan) = Plan::from_steps(steps.clone()) {
                    assert!(plan.into_steps().eq(steps));
                    plans.push(
                        plan.steps()
                            .map(|step| step.name())
                            .collect::<Vec<_>>()
                            .join(" "),
                    );
                }
            }
        }
        plans.sort();
        let expected = [
            "prefill decode",
            "pull prefill decode",
            "pull serve",
            "serve",
        ];
        assert_eq!(plans, expected);
    }

    #[test]
    fn lookup_needs_every_engine_but_the_source() {
        let plan = Plan::pair(1, 2).with_pull(PULL);
        let without = |lost: u8| plan.filter_map(|engine| (engine != lost).then_some(engine));
        assert_eq!(without(0), Some(Plan::pair(1, 2)));
        assert_eq!(without(1), None);
        assert_eq!(without(2), None);
        assert_eq!(without(3), Some(plan));
    }
}
