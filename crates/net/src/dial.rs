//! Connects to a host with several addresses, some of which may not respond: Happy Eyeballs (RFC
//! 8305). IPv6 and IPv4 alternate. A new attempt starts 250 ms after the previous one, or when one
//! fails. The first connection is used.
//!
//! The connector of hyper-util tries the addresses of one family one after the other. That suffices
//! for a client. A link to a peer needs all addresses tried within its timeout, and an error that
//! has the result of each, including whether it responded at all.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use socket2::SockRef;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::address::{HostPort, canonical};
use super::lookup::{NameOwner, look_up};
use super::remote::Remote;

/// Delay between the starts of two attempts, as recommended by RFC 8305.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Maximum number of addresses that are tried. Eight attempts start within two seconds; a name with
/// more addresses is not a single host.
const MAX_TARGETS: usize = 8;

/// Why no connection was made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct DialError {
    /// The error of each address.
    pub reason: String,
    /// True if an address did not respond. Then the network path may be broken, not the host.
    pub timed_out: bool,
}

impl DialError {
    fn new(reason: String) -> Self {
        Self {
            reason,
            timed_out: false,
        }
    }
}

/// Connects to `host:port` with the socket options for links between kvindex nodes. Resolves the
/// name each time, because a pod that moved has a new address.
pub async fn dial(address: &str, timeout: Duration) -> Result<TcpStream, DialError> {
    let deadline = Instant::now() + timeout;
    let address =
        HostPort::parse(address).map_err(|error| DialError::new(format!("{address:?} {error}")))?;
    let targets = resolve(&address, &NameOwner::Process, deadline).await?;
    race(targets, deadline, connect).await
}

/// Returns the addresses of a host, alternating between IPv6 and IPv4.
pub async fn resolve(
    address: &HostPort,
    owner: &NameOwner,
    deadline: Instant,
) -> Result<Vec<SocketAddr>, DialError> {
    let started = Instant::now();
    let host = address.host.lookup_name();
    let with_port = |mut target: SocketAddr| {
        target.set_port(address.port);
        target
    };
    match timeout_at(deadline, look_up(&host, owner)).await {
        Ok(Ok(found)) => match interleaved(found.into_iter().map(with_port)) {
            targets if targets.is_empty() => {
                Err(DialError::new("DNS lookup returned no address".into()))
            }
            targets => Ok(targets),
        },
        Ok(Err(error)) => Err(DialError::new(format!("DNS lookup failed: {error}"))),
        Err(_) => {
            let waited = started.elapsed().as_millis();
            Err(DialError::new(format!(
                "DNS lookup timed out after {waited} ms"
            )))
        }
    }
}

/// Alternates between the address families, beginning with the family of the first address. Keeps
/// the resolver's order within each family.
fn interleaved(found: impl IntoIterator<Item = SocketAddr>) -> Vec<SocketAddr> {
    let mut families = [Vec::new(), Vec::new()];
    let mut first_is_v6 = None;
    for address in found.into_iter().map(canonical) {
        let v6 = address.is_ipv6();
        let family = &mut families[usize::from(v6 != *first_is_v6.get_or_insert(v6))];
        if !family.contains(&address) {
            family.push(address);
        }
    }
    let [first, second] = families;
    let mut first = first.into_iter();
    let mut second = second.into_iter();
    let pairs = std::iter::from_fn(|| {
        let pair = [first.next(), second.next()];
        pair.iter().any(Option::is_some).then_some(pair)
    });
    pairs.flatten().flatten().take(MAX_TARGETS).collect()
}

/// Returns the first successful connection. The other attempts are dropped, which closes them.
async fn race<T, F>(
    targets: Vec<SocketAddr>,
    deadline: Instant,
    connect: impl Fn(SocketAddr) -> F,
) -> Result<T, DialError>
where
    F: Future<Output = io::Result<T>>,
{
    let started = Instant::now();
    let mut waiting = targets.into_iter();
    let mut in_flight = FuturesUnordered::new();
    let mut tried = Vec::new();
    let mut reasons = Vec::new();
    let mut next_at = started;
    loop {
        if (Instant::now() >= next_at || in_flight.is_empty())
            && let Some(target) = waiting.next()
        {
            tried.push(target);
            let attempt = connect(target);
            in_flight.push(async move { (target, attempt.await) });
            next_at = Instant::now() + ATTEMPT_DELAY;
        }
        if in_flight.is_empty() {
            return Err(DialError::new(reasons.join(", ")));
        }
        tokio::select! {
            Some((target, ended)) = in_flight.next() => match ended {
                Ok(connected) => return Ok(connected),
                Err(error) => {
                    tried.retain(|other| *other != target);
                    reasons.push(format!("{target}: {error}"));
                    next_at = Instant::now();
                }
            },
            () = sleep_until(next_at), if waiting.len() > 0 => {}
            () = sleep_until(deadline) => {
                let waited = started.elapsed().as_millis();
                reasons.extend(tried.iter().map(|target| format!("{target}: no connection within {waited} ms")));
                return Err(DialError { reason: reasons.join(", "), timed_out: true });
            }
        }
    }
}

async fn connect(target: SocketAddr) -> io::Result<TcpStream> {
    let socket = if target.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    Remote::Peer.tune(&SockRef::from(&socket))?;
    socket.connect(target).await
}

#[cfg(test)]
#[path = "dial_test.rs"]
mod tests;
