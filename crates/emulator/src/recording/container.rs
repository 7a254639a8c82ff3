//! The file format `CASE.kvrec.gz`: the messages published by all engines, in global order.
//!
//! gzip of `KVREC1\n`, u32 header length, JSON header, then records `u32 engine | u64 seq | u64
//! t_us | u16 topic length | u32 payload length | topic | payload`, all big-endian.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use thiserror::Error;

use crate::recording::header::Header;

const MAGIC: &[u8] = b"KVREC1\n";
const RECORD_HEAD_BYTES: usize = 4 + 8 + 8 + 2 + 4;
/// Maximum size of the JSON header. Real headers are a few kilobytes.
const MAX_HEADER_BYTES: u32 = 4 << 20;
/// Maximum size of a record's payload. The largest recorded batch is 36 KiB.
pub(super) const MAX_PAYLOAD_BYTES: u32 = 64 << 20;
/// Maximum size of a recording before compression. All payloads are kept in memory, so this bounds
/// what a small file can unpack to.
pub const MAX_TOTAL_BYTES: u64 = 2 << 30;
/// Maximum number of engines: the socket pairs that a libzmq context supports by default.
const MAX_ENGINES: usize = 500;

/// A recording in memory.
#[derive(Debug, Clone)]
pub struct Recording {
    /// The recorded engines and their settings.
    pub header: Header,
    /// The messages, in the order in which they were published.
    pub records: Vec<Record>,
}

/// One published message: the three ZeroMQ frames, with sender and time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Index into [`Header::engines`].
    pub engine: u32,
    /// Frame 2: the sequence number. Starts at 0 for each engine, and again at 0 after a restart.
    pub seq: u64,
    /// Microseconds since the first record.
    pub t_us: u64,
    /// Frame 1: the ZeroMQ topic.
    pub topic: Vec<u8>,
    /// Frame 3: the msgpack event batch, as the engine encoded it.
    pub payload: Vec<u8>,
}

/// Why a recording could not be read.
#[derive(Debug, Error)]
pub enum RecordingError {
    /// The file is missing or cannot be opened.
    #[error("cannot open recording {path}: {source}")]
    Open {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file is not gzip, or its gzip stream is damaged.
    #[error("recording {path}: {what} cannot be unpacked: {source}")]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The part being read.
        what: String,
        /// The decoder's error.
        source: io::Error,
    },
    /// The unpacked file does not start with the magic bytes.
    #[error("{path} is not a recording: it does not start with KVREC1")]
    BadMagic {
        /// The file.
        path: PathBuf,
    },
    /// The file is incomplete.
    #[error("recording {path} is truncated: it ends inside {what}")]
    Truncated {
        /// The file.
        path: PathBuf,
        /// The part that is incomplete.
        what: String,
    },
    /// A length or count exceeds its limit.
    #[error("recording {path}: {field} is {value}, the limit is {limit}")]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// The field and its position.
        field: String,
        /// The field's value.
        value: u64,
        /// The largest value accepted.
        limit: u64,
    },
    /// The header is not valid JSON or is inconsistent.
    #[error("recording {path}: bad header: {problem}")]
    BadHeader {
        /// The file.
        path: PathBuf,
        /// The problem.
        problem: String,
    },
    /// A record refers to an engine that is not in the header.
    #[error(
        "recording {path}: record {record} belongs to engine {engine}, but the header has {engines} engines"
    )]
    UnknownEngine {
        /// The file.
        path: PathBuf,
        /// Position of the record.
        record: usize,
        /// The engine index in the record.
        engine: u32,
        /// Engines in the header.
        engines: usize,
    },
}

impl Recording {
    /// Reads `CASE.kvrec.gz`, where `case` is the path without that suffix (`…/cases/conv-a`).
    ///
    /// # Errors
    /// If the file is missing, damaged, truncated or exceeds a limit.
    pub fn open(case: &Path) -> Result<Self, RecordingError> {
        let mut reader = Reader::open(case)?;
        let header = reader.header()?;
        let mut records = Vec::new();
        let mut total = 0u64;
        while let Some(record) = reader.record(records.len(), header.engines.len())? {
            total += record.stored_bytes().max(size_of::<Record>() as u64);
            reader.limit(|| "size of all records".into(), total, MAX_TOTAL_BYTES)?;
            records.push(record);
        }
        Ok(Self { header, records })
    }

    /// Reads only the header of a case.
    ///
    /// # Errors
    /// Like [`Recording::open`], for the header.
    pub fn open_header(case: &Path) -> Result<Header, RecordingError> {
        Reader::open(case)?.header()
    }
}

impl Record {
    /// Returns the record's size in the file, before compression.
    pub(super) fn stored_bytes(&self) -> u64 {
        (RECORD_HEAD_BYTES + self.topic.len() + self.payload.len()) as u64
    }
}

/// Writes a recording. The file is valid only after [`finish`](Self::finish).
#[derive(Debug)]
pub(super) struct RecordingWriter(GzEncoder<BufWriter<File>>);

impl RecordingWriter {
    /// Creates a file that only its owner can read, because token ids reveal prompts. Fails if the
    /// file exists.
    pub(super) fn create(path: &Path, header: &serde_json::Value) -> io::Result<Self> {
        let mut options = File::options();
        let file = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)?;
        let mut output = GzEncoder::new(BufWriter::new(file), Compression::fast());
        let header = header.to_string();
        output.write_all(MAGIC)?;
        output.write_all(&(header.len() as u32).to_be_bytes())?;
        output.write_all(header.as_bytes())?;
        Ok(Self(output))
    }

    pub(super) fn append(&mut self, record: &Record) -> io::Result<()> {
        let topic_bytes = u16::try_from(record.topic.len()).map_err(io::Error::other)?;
        let payload_bytes = u32::try_from(record.payload.len()).map_err(io::Error::other)?;
        let fields: [&[u8]; 7] = [
            &record.engine.to_be_bytes(),
            &record.seq.to_be_bytes(),
            &record.t_us.to_be_bytes(),
            &topic_bytes.to_be_bytes(),
            &payload_bytes.to_be_bytes(),
            &record.topic,
            &record.payload,
        ];
        fields.iter().try_for_each(|field| self.0.write_all(field))
    }

    pub(super) fn finish(self) -> io::Result<()> {
        self.0.finish()?.flush()
    }
}

/// Returns `CASE` + suffix. `with_extension` would remove the version from `basic-v0.11.0`.
pub(crate) fn case_file(case: &Path, suffix: &str) -> PathBuf {
    let mut name = case.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

struct Reader<R> {
    path: PathBuf,
    input: R,
}

impl Reader<BufReader<MultiGzDecoder<File>>> {
    fn open(case: &Path) -> Result<Self, RecordingError> {
        let path = case_file(case, ".kvrec.gz");
        match File::open(&path) {
            Ok(file) => Ok(Self {
                input: BufReader::new(MultiGzDecoder::new(file)),
                path,
            }),
            Err(source) => Err(RecordingError::Open { path, source }),
        }
    }
}

impl<R: Read> Reader<R> {
    fn header(&mut self) -> Result<Header, RecordingError> {
        let mut magic = [0; MAGIC.len()];
        match self.fill(&mut magic, || "the magic bytes".into()) {
            Ok(()) if magic == MAGIC => {}
            // A file that is not gzip at all is probably the wrong file, not a damaged one.
            Ok(()) | Err(RecordingError::Corrupt { .. }) => {
                return Err(RecordingError::BadMagic {
                    path: self.path.clone(),
                });
            }
            Err(other) => return Err(other),
        }
        let mut length = [0; 4];
        self.fill(&mut length, || "the header length".into())?;
        let length = u32::from_be_bytes(length);
        self.limit(
            || "header length".into(),
            length.into(),
            MAX_HEADER_BYTES.into(),
        )?;
        let mut json = vec![0; length as usize];
        self.fill(&mut json, || "the header".into())?;
        let header: Header =
            serde_json::from_slice(&json).map_err(|e| self.bad_header(e.to_string()))?;
        self.check(&header)?;
        Ok(header)
    }

    fn check(&self, header: &Header) -> Result<(), RecordingError> {
        let engines = header.engines.len();
        self.limit(
            || "number of engines".into(),
            engines as u64,
            MAX_ENGINES as u64,
        )?;
        for (index, engine) in header.engines.iter().enumerate() {
            if engine.index as usize != index {
                return Err(self.bad_header(format!(
                    "engine at position {index} has index {}",
                    engine.index
                )));
            }
            if engine.hash_block_size == Some(0) {
                return Err(self.bad_header(format!("engine {index} has block size 0")));
            }
        }
        Ok(())
    }

    fn record(&mut self, index: usize, engines: usize) -> Result<Option<Record>, RecordingError> {
        let mut head = [0; RECORD_HEAD_BYTES];
        // The file may only end between two records.
        let got = self.read_some(&mut head, || format!("record {index}"))?;
        if got == 0 {
            return Ok(None);
        }
        if got < head.len() {
            return Err(self.truncated(format!("the head of record {index}")));
        }
        let engine = u32::from_be_bytes(field(&head, 0));
        let topic_bytes = u16::from_be_bytes(field(&head, 20));
        let payload_bytes = u32::from_be_bytes(field(&head, 22));
        if engine as usize >= engines {
            return Err(RecordingError::UnknownEngine {
                path: self.path.clone(),
                record: index,
                engine,
                engines,
            });
        }
        self.limit(
            || format!("payload length of record {index}"),
            payload_bytes.into(),
            MAX_PAYLOAD_BYTES.into(),
        )?;
        let mut topic = vec![0; topic_bytes.into()];
        self.fill(&mut topic, || format!("the topic of record {index}"))?;
        let mut payload = vec![0; payload_bytes as usize];
        self.fill(&mut payload, || format!("the payload of record {index}"))?;
        Ok(Some(Record {
            engine,
            seq: u64::from_be_bytes(field(&head, 4)),
            t_us: u64::from_be_bytes(field(&head, 12)),
            topic,
            payload,
        }))
    }

    fn fill(&mut self, buf: &mut [u8], what: impl Fn() -> String) -> Result<(), RecordingError> {
        if self.read_some(buf, &what)? < buf.len() {
            return Err(self.truncated(what()));
        }
        Ok(())
    }

    /// Reads until `buf` is full or the file ends. Returns the number of bytes read.
    fn read_some(
        &mut self,
        buf: &mut [u8],
        what: impl Fn() -> String,
    ) -> Result<usize, RecordingError> {
        let mut got = 0;
        while let Some(rest) = buf.get_mut(got..).filter(|rest| !rest.is_empty()) {
            match self.input.read(rest) {
                Ok(0) => break,
                Ok(n) => got += n,
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                // The gzip decoder returns this error for a truncated stream.
                Err(e) if e.kind() == ErrorKind::UnexpectedEof => {
                    return Err(self.truncated(what()));
                }
                Err(source) => {
                    return Err(RecordingError::Corrupt {
                        path: self.path.clone(),
                        what: what(),
                        source,
                    });
                }
            }
        }
        Ok(got)
    }

    fn limit(
        &self,
        name: impl FnOnce() -> String,
        value: u64,
        limit: u64,
    ) -> Result<(), RecordingError> {
        if value <= limit {
            return Ok(());
        }
        Err(RecordingError::TooLarge {
            path: self.path.clone(),
            field: name(),
            value,
            limit,
        })
    }

    fn truncated(&self, what: String) -> RecordingError {
        RecordingError::Truncated {
            path: self.path.clone(),
            what,
        }
    }

    fn bad_header(&self, problem: String) -> RecordingError {
        RecordingError::BadHeader {
            path: self.path.clone(),
            problem,
        }
    }
}

/// Returns `N` bytes of a record's head. All offsets are constants within the array.
fn field<const N: usize>(head: &[u8; RECORD_HEAD_BYTES], at: usize) -> [u8; N] {
    let mut out = [0; N];
    for (to, from) in out.iter_mut().zip(head.iter().skip(at)) {
        *to = *from;
    }
    out
}
