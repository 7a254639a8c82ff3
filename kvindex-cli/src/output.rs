//! Writes to standard output. Unlike `println!`, these functions return an error if the pipe is
//! closed. Control characters in untrusted text are escaped.

use serde::Serialize;
use std::io::{self, Write};

use crate::printable;

/// Output format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Output {
    /// Tables and text
    #[default]
    Table,
    /// One JSON object per line
    Json,
}

/// Writes bytes unchanged, and flushes.
pub(crate) fn write(bytes: &[u8]) -> anyhow::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(bytes)?;
    stdout.flush()?;
    Ok(())
}

/// Writes a text and a newline. Control characters are escaped.
pub(crate) fn line(text: &str) -> anyhow::Result<()> {
    write(format!("{}\n", printable::lines(text)).as_bytes())
}

/// Writes text with colour codes, and a newline. The caller must escape any untrusted text first.
pub(crate) fn coloured(text: &str) -> anyhow::Result<()> {
    write(format!("{text}\n").as_bytes())
}

/// Writes a message as one line of JSON.
pub(crate) fn json_line<T: Serialize>(message: &T) -> anyhow::Result<()> {
    let json = serde_json::to_string(message)?;
    write(format!("{}\n", printable::json(&json)).as_bytes())
}
