//! Tips for the flags that users know from other routers.

use clap::error::{ContextKind, ContextValue};

/// Flags of other routers that kvindex lacks, each with what to do instead.
const FOREIGN_FLAGS: [(&str, &str); 2] = [
    (
        "--api-key",
        "put the engines' key into a file, and name it with '--engine-key-file'. Other users can read a command line",
    ),
    (
        "--prometheus-port",
        "'--admin-listen HOST:PORT' serves the metrics",
    ),
];

/// Replaces clap's guess if the unknown flag is one that users know from other routers.
pub(crate) fn with_tip(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(written)) = error.get(ContextKind::InvalidArg) else {
        return error;
    };
    if let Some((_, tip)) = FOREIGN_FLAGS.iter().find(|(flag, _)| flag == written) {
        error.remove(ContextKind::SuggestedArg);
        let tips = ContextValue::StyledStrs(vec![(*tip).into()]);
        error.insert(ContextKind::Suggested, tips);
    }
    error
}
