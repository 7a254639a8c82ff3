//! Helpers for describing workers in findings, shared by several checks.

use kvindex_client::v1;

/// Returns `worker a`, or `worker a and 2 more`.
pub(super) fn named(ids: &[&str]) -> String {
    match ids {
        [] => String::new(),
        [only] => format!("worker {only}"),
        [first, others @ ..] => format!("worker {first} and {} more", others.len()),
    }
}

/// Describes a property of the weights or the KV format in which two engines differ, if there is
/// one.
pub(super) fn first_difference(
    one: &v1::WorkerTransfer,
    other: &v1::WorkerTransfer,
) -> Option<String> {
    let mut properties = one.identity.keys().chain(other.identity.keys());
    let name = properties.find(|name| one.identity.get(*name) != other.identity.get(*name))?;
    let shown = |engine: &v1::WorkerTransfer| match engine.identity.get(name) {
        Some(value) => format!("{value:?}"),
        None => "unknown".to_owned(),
    };
    Some(format!("{name} is {} and {}", shown(one), shown(other)))
}
