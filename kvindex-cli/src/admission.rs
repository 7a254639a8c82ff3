//! Describes the state of admission control, which holds conversations back until they fit into an
//! engine's KV cache. Used by `hits` and `doctor`.

use kvindex_client::v1;

/// Describes how many conversations are admitted and waiting. The caller adds the sentence's
/// subject and full stop.
pub(crate) fn describe(admission: &v1::ModelAdmission) -> String {
    let state = if admission.hold_ms == 0 {
        "holds nothing back at present".into()
    } else {
        format!(
            "has {} conversations admitted, and {} waiting for free capacity",
            admission.admitted_conversations, admission.waiting_conversations
        )
    };
    match admission.ranks_without_capacity {
        0 => state,
        count => format!(
            "{state}; it cannot protect {count} engines, because they have not reported the size of their cache"
        ),
    }
}
