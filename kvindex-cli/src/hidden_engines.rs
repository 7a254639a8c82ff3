//! Detects addresses that probably have several engines behind them, such as the name of a
//! Kubernetes Service.
//!
//! kvindex treats one address as one engine. If a name resolves to several addresses, the first
//! engine that accepts a connection receives all requests. Behind a load balancer, the index
//! describes the cache of an arbitrary one of the engines.

use futures_util::future::join_all;
use kvindex_client::v1;
use kvindex_net::{HostPort, NameOwner, resolve};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

use crate::awaited::names;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) const REMEDY: &str = "list each engine by its own address; on Kubernetes, select the pods in place of their Service, under [discovery] in the file of --config";

/// Returns a warning if an engine's host name resolves to several addresses. Uses the local
/// resolver, and skips names that do not resolve.
pub(crate) async fn check_names(workers: &[&v1::Worker]) -> Option<String> {
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let lookups = workers.iter().map(|worker| async move {
        let address = HostPort::parse(worker.address()).ok()?;
        let found = resolve(&address, &NameOwner::Process, deadline).await;
        has_several_hosts(&found.ok()?).then(|| worker.address())
    });
    let ambiguous: Vec<&str> = join_all(lookups).await.into_iter().flatten().collect();
    (!ambiguous.is_empty()).then(|| {
        format!(
            "{}: the name has several addresses, but only one of them gets requests",
            names(&ambiguous)
        )
    })
}

/// Returns true if at least two addresses belong to the same IP family. One IPv4 and one IPv6
/// address do not count, because they may belong to a single host.
fn has_several_hosts(addresses: &[SocketAddr]) -> bool {
    let ipv4 = addresses.iter().filter(|address| address.is_ipv4()).count();
    ipv4 > 1 || addresses.len() - ipv4 > 1
}

/// Returns a note about the models that are served by only one engine with one data-parallel rank,
/// because that address may hide several engines.
pub(crate) fn check_ranks(workers: &[v1::Worker]) -> Option<String> {
    let mut ranks: BTreeMap<&str, usize> = BTreeMap::new();
    for worker in workers {
        *ranks.entry(&worker.model).or_default() += worker.ranks.len().max(1);
    }
    ranks.retain(|_, count| *count == 1);
    let models: Vec<&str> = ranks.into_keys().collect();
    (!models.is_empty()).then(|| {
        format!(
            "Only one engine serves {}, so the router has nothing to choose.\n\
             If its address is a Service or a load balancer, {REMEDY}.",
            names(&models)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_of_each_family_is_one_host() {
        for (addresses, expected) in [
            ("10.0.0.7:1", false),
            ("10.0.0.7:1 [fd00::7]:1", false),
            ("10.0.0.7:1 10.0.0.8:1", true),
            ("10.0.0.7:1 [fd00::7]:1 [fd00::8]:1", true),
        ] {
            let parsed: Vec<_> = addresses
                .split(' ')
                .map(|one| one.parse().unwrap())
                .collect();
            assert_eq!(has_several_hosts(&parsed), expected, "{addresses}");
        }
    }

    #[test]
    fn only_a_model_with_one_rank_gets_the_note() {
        let worker = |model: &str, ranks: usize| v1::Worker {
            model: model.into(),
            ranks: vec![Default::default(); ranks],
            ..v1::Worker::default()
        };
        let mut workers = vec![worker("pair", 0), worker("pair", 1), worker("ranks", 2)];
        assert_eq!(check_ranks(&workers), None);
        workers.push(worker("single", 1));
        let note = check_ranks(&workers).unwrap();
        assert!(
            note.starts_with("Only one engine serves single, so"),
            "{note}"
        );
    }
}
