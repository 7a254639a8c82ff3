//! Names the places of a log, and counts how much of it was analysed.

use serde::Serialize;
use serde::ser::{SerializeMap, Serializer};
use std::fmt;
use std::rc::Rc;

use super::report::{percent, ratio};
use crate::printable;
use crate::units::counted;

/// Share of a log that may be missing from an analysis.
const MAX_MISSING_SHARE: f64 = 0.1;

/// How a report names the records of its log. Both numbers count from 1 in each file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(super) enum Numbering {
    /// By the line on which a record begins.
    #[default]
    Line,
    /// By a record's position, because several share a line.
    Record,
}

impl Numbering {
    pub(super) fn select(self, line: u64, position: u64) -> u64 {
        match self {
            Self::Line => line,
            Self::Record => position,
        }
    }
}

/// Where a record is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RecordPlace {
    /// The file's path, if the log has several.
    pub(super) file: Option<Rc<str>>,
    pub(super) numbering: Numbering,
    pub(super) number: u64,
}

/// Two requests to compare, the earlier one first. Their JSON has `lines`, and `files` if the log
/// has several.
#[derive(Debug, Clone)]
pub(super) struct PlacePair(pub(super) [RecordPlace; 2]);

impl fmt::Display for RecordPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.numbering, self.number)?;
        match &self.file {
            Some(file) => write!(f, " of {}", printable::name(file)),
            None => Ok(()),
        }
    }
}

impl fmt::Display for PlacePair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [one, other] = &self.0;
        if one.file.is_some() {
            return write!(f, "{one} and {other}");
        }
        write!(f, "{}s {} and {}", one.numbering, one.number, other.number)
    }
}

impl Serialize for PlacePair {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let [one, other] = &self.0;
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("lines", &[one.number, other.number])?;
        if let (Some(one), Some(other)) = (&one.file, &other.file) {
            map.serialize_entry("files", &[&**one, &**other])?;
        }
        map.end()
    }
}

/// Counts the records with a problem, and keeps the first.
#[derive(Debug, Default)]
pub(super) struct RecordCount {
    pub(super) lines: usize,
    bytes: usize,
    first: Option<(RecordPlace, String)>,
}

impl RecordCount {
    pub(super) fn add(&mut self, place: &RecordPlace, bytes: usize, reason: impl fmt::Display) {
        self.lines += 1;
        self.bytes += bytes;
        self.first
            .get_or_insert_with(|| (place.clone(), reason.to_string()));
    }

    pub(super) fn append(&mut self, later: Self) {
        self.lines += later.lines;
        self.bytes += later.bytes;
        self.first = self.first.take().or(later.first);
    }

    /// Returns the first record with its problem.
    pub(super) fn first(&self) -> Option<String> {
        let (place, reason) = self.first.as_ref()?;
        Some(format!("{place}: {}", printable::name(reason)))
    }
}

impl Serialize for RecordCount {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let first = self.first.as_ref();
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("lines", &self.lines)?;
        map.serialize_entry("first_line", &first.map(|(place, _)| place.number))?;
        if let Some(file) = first.and_then(|(place, _)| place.file.as_deref()) {
            map.serialize_entry("first_file", file)?;
        }
        map.serialize_entry("first_reason", &first.map(|(_, reason)| reason))?;
        map.end()
    }
}

/// How much of a log was analysed, and how it was read.
#[derive(Debug, Default, Serialize)]
pub(super) struct Coverage {
    /// `Record` if that holds for any file.
    pub(super) numbering: Numbering,
    /// Whether the log was read from its end.
    pub(super) is_newest_first: bool,
    /// Records that are invalid, or that were not tokenized.
    pub(super) skipped: RecordCount,
    /// Records of which only a part was tokenized.
    pub(super) estimated: RecordCount,
    /// The first compressed file that lacks its end.
    pub(super) cut_file: Option<String>,
    /// The place from which the log was not read, for lack of memory.
    pub(super) first_unread: Option<String>,
    records: usize,
    #[serde(skip)]
    bytes: usize,
}

impl Coverage {
    pub(super) fn add_record(&mut self, bytes: usize) {
        self.records += 1;
        self.bytes += bytes;
    }

    /// Adds records that were skipped, and that [`Self::add_record`] has not counted.
    pub(super) fn add_invalid(&mut self, invalid: RecordCount) {
        self.records += invalid.lines;
        self.bytes += invalid.bytes;
        self.skipped.append(invalid);
    }

    /// Returns true if nine tenths of the records and of their bytes were analysed. The bytes count
    /// because an engine refuses the longest requests first.
    pub(super) fn is_sufficient(&self) -> bool {
        ratio(self.skipped.lines, self.records) <= MAX_MISSING_SHARE
            && ratio(self.skipped.bytes, self.bytes) <= MAX_MISSING_SHARE
    }

    pub(super) fn supports_all_clear(&self) -> bool {
        let missing = self.skipped.lines + self.estimated.lines;
        let is_complete = self.first_unread.is_none();
        is_complete && self.is_sufficient() && ratio(missing, self.records) <= MAX_MISSING_SHARE
    }

    pub(super) fn notes(&self) -> Vec<String> {
        let records = counted(self.records, &self.numbering.to_string());
        let mut notes = Vec::new();
        if let Some(file) = &self.cut_file {
            let file = printable::name(file);
            notes.push(format!("{file} is cut short, and was read up to the cut."));
        }
        if let Some(place) = &self.first_unread {
            notes.push(format!(
                "The log does not fit into memory, so this report covers only the {records} before {place}."
            ));
        }
        if let Some(first) = self.skipped.first() {
            let size = percent(self.skipped.bytes, self.bytes);
            notes.push(format!(
                "Skipped {} of {records}, with {size} of the bytes. The first is {first}",
                self.skipped.lines
            ));
        }
        if let Some(first) = self.estimated.first() {
            notes.push(format!(
                "Tokenized only a part of {} of {records}. The first is {first}",
                self.estimated.lines
            ));
        }
        if self.is_newest_first {
            notes.push("The log has its newest request first, so it was read from its end.".into());
        }
        notes
    }
}
