//! Checks that an engine's host name still leads to the connected address. libzmq reconnects to an
//! address by itself, and restarted containers often get each other's addresses. Without the check,
//! one worker would be credited with another's blocks.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use kvindex_net::{NameOwner, look_up_in_background};
use tokio::time::sleep;

use crate::link::Misdirection;

/// Pause between lookups, unless the last answer lacked the connected address.
const INTERVAL: Duration = Duration::from_secs(10);
/// Pause after an answer that lacked the connected address.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Number of equal answers without the connected address that end a connection. A name server that
/// rotates through a host's addresses is unlikely to repeat one answer so often.
const REPEATS: u32 = 16;

/// Resolves when `name` no longer leads to `connected`.
pub(super) async fn until_name_leads_elsewhere(
    name: String,
    owner: NameOwner,
    connected: IpAddr,
) -> Misdirection {
    let mut check = NameCheck::new(connected);
    loop {
        let answer = look_up_in_background(&name, &owner)
            .await
            .unwrap_or_default();
        let pause = check.record(answer.iter().map(|address| address.ip().to_canonical()));
        if let Some(misdirection) = check.result() {
            return misdirection;
        }
        sleep(pause).await;
    }
}

/// The name server's answers since a connection was made.
struct NameCheck {
    connected: IpAddr,
    /// Whether any answer had the connected address.
    was_confirmed: bool,
    last_answer: BTreeSet<IpAddr>,
    /// How often in a row `last_answer` was given.
    repeats: u32,
}

impl NameCheck {
    fn new(connected: IpAddr) -> Self {
        Self {
            connected,
            was_confirmed: false,
            last_answer: BTreeSet::new(),
            repeats: 0,
        }
    }

    /// Records an answer, and returns the pause before the next lookup.
    fn record(&mut self, answer: impl Iterator<Item = IpAddr>) -> Duration {
        // Each address family has its own DNS query, which can fail alone.
        let is_comparable = |address: &IpAddr| address.is_ipv4() == self.connected.is_ipv4();
        let answer: BTreeSet<_> = answer.filter(is_comparable).collect();
        if answer.is_empty() {
            return INTERVAL;
        }
        if answer.contains(&self.connected) {
            self.was_confirmed = true;
            self.repeats = 0;
            return INTERVAL;
        }
        if answer != self.last_answer {
            self.last_answer = answer;
            self.repeats = 0;
        }
        self.repeats += 1;
        RECHECK_INTERVAL
    }

    fn result(&self) -> Option<Misdirection> {
        (self.repeats >= REPEATS).then_some(if self.was_confirmed {
            Misdirection::NameMoved
        } else {
            Misdirection::WrongPublisher
        })
    }
}

#[cfg(test)]
mod tests {
    use std::iter::{once, repeat};

    use super::*;

    const CONNECTED: &str = "10.0.0.1";
    const OTHER: &str = "10.0.0.2";

    /// Returns the first result within 2,000 answers, each a list of addresses.
    fn result<'a>(answers: impl Iterator<Item = &'a str>) -> Option<Misdirection> {
        let mut check = NameCheck::new(CONNECTED.parse().unwrap());
        answers.take(2_000).find_map(|answer| {
            check.record(answer.split_whitespace().map(|ip| ip.parse().unwrap()));
            check.result()
        })
    }

    #[test]
    fn healthy_engine_stays_connected() {
        let cases: [(&str, &[&str]); 6] = [
            (
                "briefly cached rotating answers",
                &[OTHER, OTHER, OTHER, CONNECTED],
            ),
            ("an unready pod, or errors", &[""]),
            ("dual stack", &["fd00::1 10.0.0.1"]),
            ("dual stack, and the IPv4 query fails", &["fd00::1"]),
            (
                "rotating order",
                &["10.0.0.2 10.0.0.1", "10.0.0.1 10.0.0.2"],
            ),
            ("rotating answers", &[OTHER, "10.0.0.3", "10.0.0.4"]),
        ];
        for (case, answers) in cases {
            assert_eq!(result(answers.iter().copied().cycle()), None, "{case}");
        }
    }

    #[test]
    fn publisher_is_wrong_only_if_the_name_never_led_to_it() {
        let wrong = Some(Misdirection::WrongPublisher);
        assert_eq!(result(repeat(OTHER)), wrong);
        assert_eq!(result([OTHER, ""].into_iter().cycle()), wrong);
        let moved = once(CONNECTED).chain(repeat(OTHER));
        assert_eq!(result(moved), Some(Misdirection::NameMoved));
    }
}
