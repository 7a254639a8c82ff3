//! Syntax of configuration values: numbers, sizes, durations, addresses, paths and words. The file,
//! environment variables and flags use the same syntax.

use kvindex_engines::EngineAddress;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use jiff::{SignedDuration, Span, SpanRelativeTo};
use serde_json::{Value, json};

use kvindex_net::HostPort;

/// Placeholder in `--help` for a comma-separated list.
pub(super) const LIST: &str = "LIST";

/// The value of a setting or flag is invalid. The message states what is accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidValue(pub(super) String);

/// Reads and prints values of type `T`.
pub(super) trait ValueSyntax<T> {
    /// Placeholder in `--help`.
    const PLACEHOLDER: &'static str;
    /// Whether an empty string is a valid value. If not, it selects the default.
    const ALLOWS_EMPTY: bool = false;
    /// Whether the value is printed without quotation marks.
    const IS_UNQUOTED: bool = false;

    /// Parses a value.
    ///
    /// # Errors
    /// Returns a description of the accepted values if `text` is invalid.
    fn parse(&self, text: &str) -> Result<T, InvalidValue>;

    /// Returns the value as text.
    fn print(&self, value: &T) -> String;

    /// Returns the JSON Schema of the values in a file.
    fn schema(&self) -> Value {
        match Self::PLACEHOLDER {
            LIST => json!({"type": ["string", "array"], "items": {"type": "string"}}),
            _ => json!({"type": "string"}),
        }
    }
}

/// Returns a value in TOML syntax. JSON's escapes are valid in TOML.
pub(super) fn toml<T, F: ValueSyntax<T>>(form: &F, value: &T) -> String {
    let text = form.print(value);
    if F::IS_UNQUOTED || text == "0" {
        text
    } else {
        Value::from(text).to_string()
    }
}

/// Any text.
pub(super) struct Text;

impl ValueSyntax<String> for Text {
    const PLACEHOLDER: &'static str = "TEXT";
    const ALLOWS_EMPTY: bool = true;

    fn parse(&self, text: &str) -> Result<String, InvalidValue> {
        Ok(text.into())
    }

    fn print(&self, value: &String) -> String {
        value.clone()
    }
}

/// A name that is not empty.
pub(super) struct Name;

impl ValueSyntax<String> for Name {
    const PLACEHOLDER: &'static str = "NAME";

    fn parse(&self, text: &str) -> Result<String, InvalidValue> {
        Ok(text.into())
    }

    fn print(&self, value: &String) -> String {
        value.clone()
    }
}

/// The path of a file or directory.
pub(super) struct FilePath;

impl ValueSyntax<PathBuf> for FilePath {
    const PLACEHOLDER: &'static str = "PATH";

    fn parse(&self, text: &str) -> Result<PathBuf, InvalidValue> {
        Ok(text.into())
    }

    fn print(&self, value: &PathBuf) -> String {
        value.display().to_string()
    }
}

/// `true` or `false`.
pub(super) struct Switch;

impl ValueSyntax<bool> for Switch {
    const PLACEHOLDER: &'static str = "BOOL";
    const IS_UNQUOTED: bool = true;

    fn parse(&self, text: &str) -> Result<bool, InvalidValue> {
        text.parse()
            .map_err(|_| InvalidValue("must be true or false".into()))
    }

    fn print(&self, value: &bool) -> String {
        value.to_string()
    }

    fn schema(&self) -> Value {
        json!({"type": "boolean"})
    }
}

/// The name of one of the listed enum variants.
pub(super) struct OneOf<T: 'static>(pub(super) &'static [T]);

impl<T: Copy + Into<&'static str>> OneOf<T> {
    fn words(&self) -> Vec<&'static str> {
        self.0.iter().map(|&value| value.into()).collect()
    }
}

impl<T: Copy + FromStr + Into<&'static str> + PartialEq> ValueSyntax<T> for OneOf<T> {
    const PLACEHOLDER: &'static str = "WORD";

    fn parse(&self, text: &str) -> Result<T, InvalidValue> {
        match text.parse::<T>() {
            Ok(value) if self.0.contains(&value) => Ok(value),
            _ => Err(InvalidValue(format!(
                "must be one of {}",
                self.words().join(", ")
            ))),
        }
    }

    fn print(&self, value: &T) -> String {
        let word: &str = (*value).into();
        word.to_owned()
    }

    fn schema(&self) -> Value {
        json!({"enum": self.words()})
    }
}

/// A whole number in a range.
pub(super) struct Count(pub(super) RangeInclusive<u64>);

impl<T: TryFrom<u64> + Display> ValueSyntax<T> for Count {
    const PLACEHOLDER: &'static str = "N";
    const IS_UNQUOTED: bool = true;

    fn parse(&self, text: &str) -> Result<T, InvalidValue> {
        let number = text.parse().ok().filter(|number| self.0.contains(number));
        let number = number.and_then(|number| T::try_from(number).ok());
        number.ok_or_else(|| {
            InvalidValue(format!(
                "must be from {} to {}",
                self.0.start(),
                self.0.end()
            ))
        })
    }

    fn print(&self, value: &T) -> String {
        value.to_string()
    }

    fn schema(&self) -> Value {
        json!({"type": "integer", "minimum": self.0.start(), "maximum": self.0.end()})
    }
}

/// A number of bytes in a range, written with a unit.
pub(super) struct ByteSize(pub(super) RangeInclusive<u64>);

/// Units of sizes. A size is printed in the first one that needs no fraction.
const UNITS: [(&str, u64); 9] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("kB", 1000),
    ("B", 1),
];

/// Formats a number of bytes with a unit.
pub(super) fn size(bytes: u64) -> String {
    let unit = UNITS
        .iter()
        .find(|(_, unit)| bytes > 0 && bytes.is_multiple_of(*unit));
    unit.map_or_else(
        || "0".into(),
        |(name, unit)| format!("{}{name}", bytes / unit),
    )
}

fn bytes(text: &str) -> Option<u64> {
    // A bare number could also mean MiB or GiB.
    let has_unit = text == "0" || text.contains(char::is_alphabetic);
    let size: bytesize::ByteSize = text.parse().ok()?;
    has_unit.then_some(size.as_u64())
}

impl<T: TryFrom<u64> + TryInto<u64> + Copy> ValueSyntax<T> for ByteSize {
    const PLACEHOLDER: &'static str = "SIZE";

    fn parse(&self, text: &str) -> Result<T, InvalidValue> {
        let bytes = bytes(text)
            .filter(|bytes| self.0.contains(bytes))
            .and_then(|bytes| T::try_from(bytes).ok());
        bytes.ok_or_else(|| {
            let from = size(*self.0.start());
            let to = size(*self.0.end());
            InvalidValue(format!(
                "must be from {from} to {to}, written with a unit as in 64MiB or 12GiB"
            ))
        })
    }

    fn print(&self, value: &T) -> String {
        size((*value).try_into().unwrap_or(u64::MAX))
    }

    fn schema(&self) -> Value {
        json!({"type": "string", "pattern": "^(0|[0-9.]+ ?([Bb]|[KMGTkmgt][Ii]?[Bb]?))$"})
    }
}

/// A duration, written with a unit. The field is the accepted range in milliseconds.
pub(super) struct Time(pub(super) RangeInclusive<u64>);

/// Range of most timeouts and intervals, in milliseconds.
pub(super) const TIMEOUT: Time = Time(10..=600_000);

impl ValueSyntax<Duration> for Time {
    const PLACEHOLDER: &'static str = "DURATION";

    fn parse(&self, text: &str) -> Result<Duration, InvalidValue> {
        let from = Duration::from_millis(*self.0.start());
        let to = Duration::from_millis(*self.0.end());
        let text = if text == "0" { "0s" } else { text };
        let read = text
            .trim()
            .parse::<Span>()
            .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()))
            .ok()
            .and_then(|read| Duration::try_from(read).ok());
        read.filter(|read| (from..=to).contains(read))
            .ok_or_else(|| {
                let from = self.print(&from);
                let to = self.print(&to);
                InvalidValue(format!(
                    "must be from {from} to {to}, written with a unit as in 500ms, 10s or 5m"
                ))
            })
    }

    fn print(&self, value: &Duration) -> String {
        let value = SignedDuration::try_from(*value).unwrap_or(SignedDuration::MAX);
        if value.is_zero() {
            "0".into()
        } else {
            format!("{value:#}")
        }
    }

    fn schema(&self) -> Value {
        json!({"type": "string", "pattern": "^(0|([0-9.]+ ?[a-z]+ ?)+)$"})
    }
}

/// Parses a duration with its unit, such as `500ms`, for a flag.
///
/// # Errors
/// Returns a description of the accepted values if `text` is not a duration within `millis`.
pub fn parse_duration(text: &str, millis: RangeInclusive<u64>) -> Result<Duration, InvalidValue> {
    Time(millis).parse(text)
}

/// Parses a size with its unit, such as `64MiB`, for a flag.
///
/// # Errors
/// Returns a description of the accepted values if `text` is not a size within `bytes`.
pub fn parse_size(text: &str, bytes: RangeInclusive<u64>) -> Result<usize, InvalidValue> {
    ByteSize(bytes).parse(text)
}

/// An address and port to listen on. The field is the default port.
pub(super) struct Listen(pub(super) u16);

impl ValueSyntax<SocketAddr> for Listen {
    const PLACEHOLDER: &'static str = "ADDRESS";

    fn parse(&self, text: &str) -> Result<SocketAddr, InvalidValue> {
        let port = self.0;
        let read = HostPort::parse_or(text, port).map_err(|error| InvalidValue(error.to_string()));
        let read = read.and_then(|read| {
            read.socket_addr()
                .map_err(|error| InvalidValue(error.to_string()))
        });
        read.map_err(|reason| {
            InvalidValue(format!(
                "must be address:port, such as 127.0.0.1:{port} or [::]:{port}; it {reason}"
            ))
        })
    }

    fn print(&self, value: &SocketAddr) -> String {
        value.to_string()
    }
}

/// A comma-separated list of `MODEL=HOST:PORT` pairs.
pub(super) struct ModelAddresses;

impl ValueSyntax<BTreeMap<String, EngineAddress>> for ModelAddresses {
    const PLACEHOLDER: &'static str = LIST;

    fn parse(&self, text: &str) -> Result<BTreeMap<String, EngineAddress>, InvalidValue> {
        let mut addresses = BTreeMap::new();
        for entry in text
            .split(',')
            .map(str::trim)
            .filter(|entry| !entry.is_empty())
        {
            let Some((model, address)) = entry
                .rsplit_once('=')
                .filter(|(model, _)| !model.is_empty())
            else {
                return Err(InvalidValue(format!("{entry} must be MODEL=HOST:PORT")));
            };
            let address = EngineAddress::parse(address)
                .map_err(|rule| InvalidValue(format!("the address of {model} {rule}")))?;
            if addresses.insert(model.to_owned(), address).is_some() {
                return Err(InvalidValue(format!("{model} has two addresses")));
            }
        }
        Ok(addresses)
    }

    fn print(&self, addresses: &BTreeMap<String, EngineAddress>) -> String {
        addresses
            .iter()
            .map(|(model, address)| format!("{model}={address}"))
            .collect::<Vec<_>>()
            .join(",")
    }
}

/// A value that is parsed with `FromStr`.
pub(super) struct Parsed;

impl<T: FromStr<Err: Display> + Display> ValueSyntax<T> for Parsed {
    const PLACEHOLDER: &'static str = "TEXT";

    fn parse(&self, text: &str) -> Result<T, InvalidValue> {
        text.parse()
            .map_err(|error: T::Err| InvalidValue(error.to_string()))
    }

    fn print(&self, value: &T) -> String {
        value.to_string()
    }

    fn schema(&self) -> Value {
        json!({"type": ["string", "integer"]})
    }
}

/// An optional value. The first field is the text that means `None`.
pub(super) struct Optional<F>(pub(super) &'static str, pub(super) F);

impl<T, F: ValueSyntax<T>> ValueSyntax<Option<T>> for Optional<F> {
    const PLACEHOLDER: &'static str = F::PLACEHOLDER;
    const IS_UNQUOTED: bool = F::IS_UNQUOTED;

    fn parse(&self, text: &str) -> Result<Option<T>, InvalidValue> {
        if text == self.0 {
            Ok(None)
        } else {
            self.1.parse(text).map(Some)
        }
    }

    fn print(&self, value: &Option<T>) -> String {
        value
            .as_ref()
            .map_or_else(|| self.0.into(), |value| self.1.print(value))
    }

    fn schema(&self) -> Value {
        match self.0.parse::<u64>() {
            Ok(none) => json!({"anyOf": [{"const": none}, self.1.schema()]}),
            Err(_) => self.1.schema(),
        }
    }
}

/// A number in the syntax `F`, or 0.
pub(super) struct OrZero<F>(pub(super) F);

impl<T: Default, F: ValueSyntax<T>> ValueSyntax<T> for OrZero<F> {
    const PLACEHOLDER: &'static str = F::PLACEHOLDER;

    fn parse(&self, text: &str) -> Result<T, InvalidValue> {
        if text == "0" {
            Ok(T::default())
        } else {
            self.0.parse(text)
        }
    }

    fn print(&self, value: &T) -> String {
        self.0.print(value)
    }

    fn schema(&self) -> Value {
        self.0.schema()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_need_a_unit_and_are_printed_exactly() {
        let form = OrZero(ByteSize(1024..=1 << 44));
        let read = |text: &str| ValueSyntax::<u64>::parse(&form, text);
        for (text, bytes, printed) in [
            ("12GiB", 12 << 30, "12GiB"),
            ("1024 MiB", 1 << 30, "1GiB"),
            ("100MB", 100_000_000, "100MB"),
            ("2Gi", 2 << 30, "2GiB"),
            ("1.5GiB", 3 << 29, "1536MiB"),
            ("12gib", 12 << 30, "12GiB"),
            ("3G", 3_000_000_000, "3GB"),
            ("1025B", 1025, "1025B"),
            ("0", 0, "0"),
        ] {
            assert_eq!(read(text), Ok(bytes), "{text}");
            assert_eq!(form.print(&bytes), printed);
        }
        for text in [
            "4096",
            "1.5",
            "12GiBs",
            "GiB",
            "-1GiB",
            "1B",
            "17TiB",
            "99999999TiB",
            "",
        ] {
            let error = read(text).unwrap_err().to_string();
            assert_eq!(
                error, "must be from 1KiB to 16TiB, written with a unit as in 64MiB or 12GiB",
                "{text}"
            );
        }
    }

    #[test]
    fn durations_need_a_unit_and_are_printed_exactly() {
        for (text, seconds) in [("1d", 86_400), ("1.5h", 5_400), ("2 minutes", 120)] {
            let parsed = parse_duration(text, 0..=u64::MAX);
            assert_eq!(parsed, Ok(Duration::from_secs(seconds)), "{text}");
        }
        for (text, millis, printed) in [
            ("500ms", 500, "500ms"),
            ("10s", 10_000, "10s"),
            ("90s", 90_000, "1m 30s"),
            ("5m", 300_000, "5m"),
        ] {
            assert_eq!(
                TIMEOUT.parse(text),
                Ok(Duration::from_millis(millis)),
                "{text}"
            );
            assert_eq!(TIMEOUT.print(&Duration::from_millis(millis)), printed);
            assert_eq!(
                TIMEOUT.parse(printed),
                Ok(Duration::from_millis(millis)),
                "{printed}"
            );
        }
        assert_eq!(Time(0..=1).parse("0"), Ok(Duration::ZERO));
        for text in ["10", "0", "1ms", "11m", "-5s", "soon", "s", ""] {
            let error = TIMEOUT.parse(text).unwrap_err().to_string();
            assert_eq!(
                error, "must be from 10ms to 10m, written with a unit as in 500ms, 10s or 5m",
                "{text}"
            );
        }
    }
}
