//! Tests connection attempts with a simulated clock: when each one starts, and which one is used.

use super::*;
use parking_lot::Mutex;

fn addresses(text: &str) -> Vec<SocketAddr> {
    text.split_whitespace()
        .map(|address| address.parse().unwrap())
        .collect()
}

#[test]
fn address_families_alternate() {
    let table = [
        (
            "[fd00::1]:1 [fd00::2]:1 10.0.0.1:1 10.0.0.2:1",
            "[fd00::1]:1 10.0.0.1:1 [fd00::2]:1 10.0.0.2:1",
        ),
        (
            "10.0.0.1:1 10.0.0.2:1 [fd00::1]:1",
            "10.0.0.1:1 [fd00::1]:1 10.0.0.2:1",
        ),
        ("10.0.0.1:1 10.0.0.1:1 [::ffff:10.0.0.1]:1", "10.0.0.1:1"),
        ("[fd00::1]:1", "[fd00::1]:1"),
        ("", ""),
    ];
    for (found, tried) in table {
        assert_eq!(interleaved(addresses(found)), addresses(tried), "{found}");
    }
    let many: Vec<String> = (0..20).map(|n| format!("10.0.0.{n}:1")).collect();
    assert_eq!(interleaved(addresses(&many.join(" "))).len(), MAX_TARGETS);
}

/// Outcome of an attempt: connected or refused after a number of milliseconds, or no response.
#[derive(Clone, Copy)]
enum Outcome {
    Up(u64),
    Refused(u64),
    Silent,
}

/// Returns the result, the start time of each attempt and the total time, in milliseconds.
async fn run(outcomes: &[Outcome]) -> (Result<usize, DialError>, Vec<(usize, u128)>, u128) {
    let began = Instant::now();
    let log = Mutex::new(Vec::new());
    let targets = (0..outcomes.len())
        .map(|n| SocketAddr::from(([10, 0, 0, n as u8], 1)))
        .collect();
    let ended = race(targets, began + Duration::from_secs(2), |target| {
        let SocketAddr::V4(v4) = target else {
            unreachable!()
        };
        let number = usize::from(v4.ip().octets()[3]);
        log.lock().push((number, began.elapsed().as_millis()));
        let outcome = outcomes[number];
        async move {
            match outcome {
                Outcome::Up(ms) => {
                    tokio::time::sleep(Duration::from_millis(ms)).await;
                    Ok(number)
                }
                Outcome::Refused(ms) => {
                    tokio::time::sleep(Duration::from_millis(ms)).await;
                    Err(io::Error::from(io::ErrorKind::ConnectionRefused))
                }
                Outcome::Silent => std::future::pending().await,
            }
        }
    });
    let ended = ended.await;
    (ended, log.into_inner(), began.elapsed().as_millis())
}

#[tokio::test(start_paused = true)]
async fn fast_first_address_is_the_only_attempt() {
    let (won, tried, _) = run(&[Outcome::Up(20), Outcome::Up(1)]).await;
    assert_eq!((won, tried), (Ok(0), vec![(0, 0)]));
}

#[tokio::test(start_paused = true)]
async fn silent_address_delays_the_next_attempt_by_250_ms() {
    let (won, tried, took) = run(&[Outcome::Silent, Outcome::Up(5)]).await;
    assert_eq!((won, tried), (Ok(1), vec![(0, 0), (1, 250)]));
    assert!((255..300).contains(&took), "{took} ms");
}

#[tokio::test(start_paused = true)]
async fn refusal_starts_the_next_attempt_immediately() {
    let (won, tried, _) = run(&[Outcome::Refused(1), Outcome::Up(5)]).await;
    assert_eq!(won, Ok(1));
    assert!(tried[1].1 < 10, "{tried:?}");
    let (won, tried, _) = run(&[Outcome::Up(300), Outcome::Silent, Outcome::Up(5)]).await;
    assert_eq!((won, tried.len()), (Ok(0), 2));
}

#[tokio::test(start_paused = true)]
async fn timeout_error_names_every_silent_address() {
    let (ended, tried, took) = run(&[Outcome::Silent; 8]).await;
    let error = ended.unwrap_err();
    assert!(
        error.timed_out && error.reason.matches("no connection").count() == 8,
        "{error}"
    );
    assert_eq!(tried.len(), 8);
    assert!((2000..2050).contains(&took), "{took} ms");
}

#[tokio::test(start_paused = true)]
async fn refusals_are_distinguished_from_timeouts() {
    let (ended, _, took) = run(&[Outcome::Refused(1), Outcome::Refused(1)]).await;
    let error = ended.unwrap_err();
    assert!(
        !error.timed_out && error.reason.matches("refused").count() == 2,
        "{error}"
    );
    assert!(took < 50, "{took} ms");
    let (ended, _, _) = run(&[Outcome::Refused(1), Outcome::Silent]).await;
    assert!(ended.unwrap_err().timed_out);
    assert_eq!(run(&[]).await.0.unwrap_err().reason, "");
}

#[tokio::test]
async fn invalid_address_error_states_the_reason() {
    for (text, expected) in [
        ("nowhere", "has no port"),
        ("fd00::7", "brackets"),
        ("", "is empty"),
    ] {
        let error = dial(text, Duration::from_secs(1)).await.unwrap_err();
        assert!(
            error.reason.contains(expected) && !error.timed_out,
            "{text}: {error}"
        );
    }
}
