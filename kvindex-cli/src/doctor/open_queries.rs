//! Warns if queries without a token can reveal prompts.
//!
//! A match tells whether a guessed block is cached. If a block has one token, a caller can try the
//! whole vocabulary for each position, and so read a prompt token by token.

use kvindex_client::v1;
use kvindex_server::preflight::Finding;
use std::collections::BTreeSet;

const CHECK: &str = "access";

pub(super) fn check(listed: &v1::ListWorkersResponse) -> Option<Finding> {
    if !listed.open_queries {
        return None;
    }
    let indexed = listed.hashings.iter();
    let indexed = indexed.map(|hashing| (&hashing.model, hashing.block_size));
    // An engine reports its page size before its first event.
    let with_events = listed
        .workers
        .iter()
        .filter(|worker| !worker.without_events);
    let reported =
        with_events.filter_map(|worker| Some((&worker.model, worker.served.as_ref()?.block_size)));
    let models: BTreeSet<&str> = indexed
        .chain(reported)
        .filter(|(_, block_size)| *block_size == 1)
        .map(|(model, _)| model.as_str())
        .collect();
    if models.is_empty() {
        return None;
    }
    let what = format!(
        "other machines may query without a token, and the engines of {} cache pages of one token, so a caller can \
         read cached prompts token by token",
        models.into_iter().collect::<Vec<_>>().join(", ")
    );
    let next = "give the node tokens (access.file), or start SGLang with --page-size 16";
    Some(Finding::warning(CHECK, what, next))
}
