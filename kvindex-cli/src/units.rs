//! Parsers for duration and size flags. Values take units, as in the configuration file.

use anyhow::anyhow;
use kvindex_server::config::{parse_duration, parse_size};
use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

/// Parses a duration from `MIN_MS` to `MAX_MS` milliseconds.
pub(crate) fn duration<const MIN_MS: u64, const MAX_MS: u64>(
    text: &str,
) -> anyhow::Result<Duration> {
    Ok(parse_duration(text, MIN_MS..=MAX_MS)?)
}

/// Parses a duration of up to a day, or 0.
pub(crate) fn wait(text: &str) -> anyhow::Result<Duration> {
    duration::<0, 86_400_000>(text)
}

/// Parses a size of up to 1 MiB, or 0.
pub(crate) fn text_size(text: &str) -> anyhow::Result<usize> {
    Ok(parse_size(text, 0..=1 << 20)?)
}

/// Parses a duration of at least a second.
pub(crate) fn time_limit(text: &str) -> anyhow::Result<Duration> {
    duration::<1000, { u64::MAX }>(text)
        .map_err(|_| anyhow!("must be at least 1s, written with a unit as in 10s, 5m or 3h"))
}

/// Parses a size of at least 1 MiB.
pub(crate) fn memory(text: &str) -> anyhow::Result<usize> {
    Ok(parse_size(text, 1 << 20..=1 << 44)?)
}

/// Parses an item of a comma-separated list.
pub(crate) fn list_item(text: &str) -> anyhow::Result<String> {
    Ok(text.trim().to_owned())
}

/// Parses an address to listen on: an IP address or `localhost`, with a port.
pub(crate) fn listen_address(text: &str) -> anyhow::Result<SocketAddr> {
    match text.strip_prefix("localhost:") {
        Some(port) => Ok((Ipv4Addr::LOCALHOST, port.parse::<u16>()?).into()),
        None => Ok(text.parse()?),
    }
}

/// Formats a number with a noun whose plural ends in "s", such as `1 block` or `2 blocks`.
pub(crate) fn counted(number: impl Display, noun: &str) -> String {
    match number.to_string().as_str() {
        "1" => format!("1 {noun}"),
        number => format!("{number} {noun}s"),
    }
}
