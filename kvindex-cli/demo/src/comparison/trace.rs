//! Builds a load from a [trace](kvindex_emulator::trace) in Mooncake's format, which gives each
//! prompt as a list of block ids. Equal ids become equal texts.

use anyhow::ensure;
use kvindex_emulator::trace::{self, TracedRequest};
use std::path::Path;
use std::time::Duration;

use super::ROUNDS;
use super::load::{ComparedLoad, Message, Passage, PlannedChat};
use super::sizing::{EngineSpeed, FleetSize};

/// Minimum number of requests in a trace, so that each round of a comparison has enough to be
/// meaningful.
const MIN_REQUESTS: usize = 4 * ROUNDS;
/// Minimum ratio of a round's duration to the time for one answer.
const ANSWER_PARTS: u32 = 4;

/// The requests of a file, in the order of their timestamps.
#[derive(Debug)]
pub struct RequestTrace(Vec<TracedRequest>);

fn message(request: &TracedRequest) -> Message {
    let passages = request
        .passages()
        .map(|(id, tokens)| Passage { id, tokens });
    Message {
        role: "user",
        passages: passages.collect(),
    }
}

impl RequestTrace {
    /// Reads a file with one request per line, optionally compressed with gzip.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read, or has an invalid line, whose number the error
    /// gives.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        Self::new(trace::read(path)?)
    }

    fn new(mut requests: Vec<TracedRequest>) -> anyhow::Result<Self> {
        ensure!(
            requests.iter().all(|request| request.session.is_none()),
            "it has sessions, and a comparison needs a timestamp for each request"
        );
        ensure!(
            requests.len() >= MIN_REQUESTS,
            "it has {} requests, and a comparison needs {MIN_REQUESTS}",
            requests.len()
        );
        requests.sort_by(|one, other| one.timestamp.total_cmp(&other.timestamp));
        Ok(Self(requests))
    }

    /// Builds a load from the trace's first requests: as many as the engines compute in `time`
    /// without any cache hit. Their timestamps are scaled to that pace. Each round of the
    /// comparison continues the trace where the previous round ended, so its requests can hit the
    /// earlier prompts.
    ///
    /// # Errors
    /// Returns an error if `time` is too short for a comparison.
    pub fn load(
        self,
        time: Duration,
        fleet: FleetSize,
        speed: EngineSpeed,
    ) -> anyhow::Result<ComparedLoad> {
        let longest_request = fleet.longest_request();
        let longest_answer = speed.tokens_in(time / ROUNDS as u32 / ANSWER_PARTS);
        let total = self.0.len();
        let mut chosen = Vec::new();
        let mut seconds = 0.0;
        let mut shortened = 0;
        for mut request in self.0 {
            if seconds >= time.as_secs_f64() {
                break;
            }
            let lengths = (request.input_length, request.output_length.max(1));
            request.output_length = lengths.1.min(longest_answer).min(longest_request / 4);
            request.input_length = lengths.0.min(longest_request - request.output_length);
            shortened += usize::from(lengths != (request.input_length, request.output_length));
            seconds += f64::from(request.input_length) / fleet.planned_rate(speed);
            chosen.push(request);
        }
        let count = chosen.len();
        ensure!(
            count >= MIN_REQUESTS,
            "the engines would compute only {count} of its requests in this time, and a comparison needs \
             {MIN_REQUESTS}; raise --duration"
        );

        let span = chosen[count - 1].timestamp - chosen[0].timestamp;
        let seconds_per_unit = if span > 0.0 { seconds / span } else { 0.0 };
        let round = |number: usize| {
            let requests = &chosen[number * count / ROUNDS..(number + 1) * count / ROUNDS];
            let script = |request: &TracedRequest| {
                let offset = request.timestamp - requests[0].timestamp;
                vec![PlannedChat {
                    pause: Duration::from_secs_f64(offset * seconds_per_unit),
                    messages: vec![message(request)],
                    answer_tokens: request.output_length,
                }]
            };
            requests.iter().map(script).collect()
        };
        let mut description = format!("the first {count} of the trace's {total} requests");
        if shortened > 0 {
            description +=
                &format!(", {shortened} of them shortened to fit the engines and the time");
        }
        Ok(ComparedLoad {
            rounds: (0..ROUNDS).map(round).collect(),
            reuses_rounds: true,
            tokens_per_word: speed.tokens_per_word,
            description,
            duration: Duration::from_secs_f64(seconds),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::text::TextWriter;
    use super::*;

    const FLEET: FleetSize = FleetSize {
        ranks: 1,
        cache_tokens: None,
        max_model_len: Some(1000),
    };
    const SPEED: EngineSpeed = EngineSpeed {
        prefill_rate: 1000.0,
        token_time: Duration::from_millis(10),
        tokens_per_word: 1.0,
    };

    fn trace() -> RequestTrace {
        let line = |number| {
            format!(
                r#"{{"timestamp": {number}, "input_length": 1000, "output_length": 100, "hash_ids": [0, {number}]}}"#
            )
        };
        let lines: Vec<_> = (1..=100).map(line).collect();
        RequestTrace::new(trace::parse(lines.join("\n").as_bytes()).unwrap()).unwrap()
    }

    #[test]
    fn trace_is_cut_and_paced_for_the_engines_and_keeps_its_prefixes() {
        let load = trace().load(Duration::from_secs(20), FLEET, SPEED).unwrap();
        assert_eq!(
            load.to_string(),
            "the first 20 of the trace's 100 requests, 20 of them shortened to fit the engines and the time"
        );
        let pause = load.rounds[1][4][0].pause.as_secs_f64();
        assert!((4.0..4.5).contains(&pause), "{pause}");

        let words = |salt, round: usize| {
            let writer = TextWriter {
                salt,
                tokens_per_word: 1.0,
            };
            let messages = writer.messages(&load.rounds[round][0][0].messages);
            let text = messages[0]["content"].as_str().unwrap();
            text.split(' ').map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(words(1, 0).len(), 800);
        assert_eq!(words(1, 0)[..512], words(1, 3)[..512]);
        assert_ne!(words(1, 0)[512..528], words(1, 3)[512..528]);
        assert_ne!(words(1, 0)[..16], words(2, 0)[..16]);
    }

    #[test]
    fn unusable_trace_is_refused_with_the_reason() {
        let error = trace()
            .load(Duration::from_secs(5), FLEET, SPEED)
            .unwrap_err();
        assert!(error.to_string().contains("raise --duration"), "{error}");
        let session =
            r#"{"session": 1, "delay": 0, "input_length": 8, "output_length": 1, "hash_ids": [1]}"#;
        for (text, reason) in [("", "it has 0 requests"), (session, "it has sessions")] {
            let requests = trace::parse(text.as_bytes()).unwrap();
            let error = RequestTrace::new(requests).unwrap_err().to_string();
            assert!(error.starts_with(reason), "{error}");
        }
    }
}
