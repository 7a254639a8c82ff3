//! Describes the engines that a node's configuration lists and that are not registered yet.

use kvindex_client::v1;
use std::collections::BTreeMap;

use crate::printable;

/// Maximum number of engines listed on one line.
const MAX_NAMED: usize = 3;

/// Returns one line for each reason, such as `waiting for a:1, b:1: cannot connect to the engine`.
pub(crate) fn lines(workers: &[v1::AwaitedWorker]) -> Vec<String> {
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for worker in workers {
        let ids = by_reason.entry(&worker.reason).or_default();
        ids.push(&worker.worker_id);
    }
    by_reason
        .into_iter()
        .map(|(reason, ids)| format!("waiting for {}: {}", names(&ids), printable::name(reason)))
        .collect()
}

/// Formats the first few ids, followed by `and N more` for the rest.
pub(crate) fn names(ids: &[&str]) -> String {
    let named: Vec<_> = ids
        .iter()
        .take(MAX_NAMED)
        .map(|id| printable::name(id))
        .collect();
    let named = named.join(", ");
    match ids.len().saturating_sub(MAX_NAMED) {
        0 => named,
        others => format!("{named} and {others} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engines_with_one_reason_share_a_line_that_they_cannot_break() {
        let worker = |id: u32| v1::AwaitedWorker {
            worker_id: id.to_string(),
            reason: if id == 0 { "forged\nline" } else { "loading" }.into(),
            ..v1::AwaitedWorker::default()
        };
        let printed = lines(&[0, 1, 2, 3, 4, 5].map(worker)).join("\n");
        assert_eq!(printed.lines().count(), 2, "{printed}");
        assert!(printed.ends_with("\nwaiting for 1, 2, 3 and 2 more: loading"));
    }
}
