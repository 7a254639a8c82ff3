//! Finds what a log leaves open. A report with such a *doubt* gives no all-clear.

use kvindex_engines::{Edit, PartKind, Section};
use serde::Serialize;

use super::coverage::PlacePair;
use super::turns::Turn;
use super::{LoggedRequest, RequestLog, words};
use crate::explain::changes;
use crate::explain::quote;

/// Something that may break the prefix, although the figures do not show it.
#[derive(Debug, Serialize)]
pub(super) struct LogDoubt {
    /// A name for scripts.
    kind: &'static str,
    pub(super) message: String,
}

/// Returns a doubt if most later turns could not be compared with the turn before them.
pub(super) fn missing_turns(log: &RequestLog) -> Option<LogDoubt> {
    let compared = log.turns.iter().filter(|turn| turn.previous().is_some());
    let missing = log
        .turns
        .iter()
        .filter(|turn| **turn == Turn::Unlinked)
        .count();
    let all = compared.count() + missing;
    (2 * missing > all).then(|| LogDoubt {
        kind: "missing_turns",
        message: format!(
            "The log lacks the previous turn for {missing} of {all} requests with earlier answers, so \
             it cannot show what their client changed. Log every request of a conversation. If \
             these answers are few-shot examples, there is nothing to compare."
        ),
    })
}

/// Returns the first example of each thing that chat templates often print or move, and that words
/// do not show.
pub(super) fn unseen_by_words(log: &RequestLog) -> Vec<LogDoubt> {
    let pairs = || {
        let turns = log.requests.iter().zip(&log.turns);
        turns.filter_map(|(now, turn)| Some((&log.requests[turn.previous()?], now)))
    };
    let setting = pairs().find_map(|(earlier, now)| changed_setting(earlier, now));
    let id = pairs().find_map(|(earlier, now)| changed_id(earlier, now));
    let message = log.requests.iter().find_map(later_system_message);
    [setting, id, message].into_iter().flatten().collect()
}

fn changed_setting(earlier: &LoggedRequest, now: &LoggedRequest) -> Option<LogDoubt> {
    let changes = kvindex_engines::changes(&earlier.fields.parts, &now.fields.parts);
    let change = changes.first()?;
    let field = change.path.field();
    if change.section != Section::Settings || words::COUNTED_SETTINGS.contains(&field) {
        return None;
    }
    Some(changed_field("changed_setting", field, earlier, now))
}

/// Returns a doubt if an earlier message has changed, but its words have not, for example because
/// an id has.
fn changed_id(earlier: &LoggedRequest, now: &LoggedRequest) -> Option<LogDoubt> {
    let changes = kvindex_engines::changes(&earlier.fields.parts, &now.fields.parts);
    let change = changes.last()?;
    if change.section != Section::Messages || change.edit != Edit::Changed {
        return None;
    }
    let old_words = words::message_hash(&earlier.fields, change.previous?);
    if old_words != words::message_hash(&now.fields, change.next?) {
        return None;
    }
    let mut fields = changes::between(&earlier.fields, &now.fields).into_iter();
    // SDKs add and drop empty fields, which no template prints.
    let field = fields.find(|field| field.part == *change && field.edit == Edit::Changed.name())?;
    Some(changed_field("changed_id", &field.field, earlier, now))
}

fn changed_field(
    kind: &'static str,
    field: &str,
    earlier: &LoggedRequest,
    now: &LoggedRequest,
) -> LogDoubt {
    let message = format!(
        "{} differs between {}. If the chat template prints it, that breaks the prefix, and words \
         do not show the loss.",
        quote::path(field),
        PlacePair([earlier.place.clone(), now.place.clone()])
    );
    LogDoubt { kind, message }
}

fn later_system_message(request: &LoggedRequest) -> Option<LogDoubt> {
    let mut parts = request.fields.parts.iter();
    let part = parts.find(|part| part.kind == PartKind::LaterSystem)?;
    Some(LogDoubt {
        kind: "later_system_message",
        message: format!(
            "In {}, `{}` is a system or developer message within the conversation. Many chat \
             templates move it to the top. That breaks the prefix, and words do not show the loss. \
             Send such text in a user message.",
            request.place, part.path
        ),
    })
}
