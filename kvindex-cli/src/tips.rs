//! Accepts what users type out of habit, or gives them a tip.

use clap::error::{ContextKind, ContextValue};
use std::ffi::OsString;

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

/// Moves a `--server` that precedes the command to the end of the flags. It is no global flag,
/// because commands that call no node must refuse it.
pub(crate) fn with_server_after_command(mut arguments: Vec<OsString>) -> Vec<OsString> {
    let mut at = 1;
    let server = loop {
        match arguments.get(at).and_then(|argument| argument.to_str()) {
            Some("--server") if at + 1 < arguments.len() => break at..at + 2,
            Some(flag) if flag.starts_with("--server=") => break at..at + 1,
            Some("--output" | "-o") => at += 2,
            Some(flag) if flag != "--" && flag.starts_with('-') => at += 1,
            _ => return arguments,
        }
    };
    let moved: Vec<_> = arguments.drain(server).collect();
    let end = arguments
        .iter()
        .position(|argument| argument == "--")
        .unwrap_or(arguments.len());
    arguments.splice(end..end, moved);
    arguments
}
