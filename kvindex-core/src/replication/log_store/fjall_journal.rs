//! Checks fjall's journal before fjall opens it.
//!
//! fjall silently ends its recovery at the first header that it cannot read, even if intact batches follow. It refuses
//! to open a journal with a batch that has all its headers but not all its bytes, even if that is only the last batch,
//! torn by a power failure. Both are wrong for a log: a torn write at the very end was never acknowledged and is cut
//! off; damage before an intact batch affects acknowledged entries and is an error.
//!
//! fjall orders writes by the sequence number of their batch, which the checksum does not cover. A wrong number can
//! bring back a replaced vote or a removed entry. So the numbers must increase from batch to batch.
//!
//! Format 3 of fjall's journal:
//!
//! ```text
//! batch: 1 | items u32 | seqno u64 | items ... | 3 | checksum u64 | "FJL" 3
//! item:  2 | type u8 | compression u8 | keyspace u64 | key length u16 | length u32 | length on disk u32 | key | value
//!        4 | keyspace u64
//! ```
//! The checksum is XXH3-64 over the items. After the last batch, a file contains only zeros.

use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::Xxh3;

const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;
const TRAILER: &[u8; 4] = b"FJL\x03";
/// No log reaches this sequence number. fjall panics at 2^63.
const SEQNO_LIMIT: u64 = 1 << 62;

/// Why a journal cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum JournalError {
    /// Damage before the end of the journal: acknowledged entries are lost.
    #[error("{} is damaged at byte {offset}, and intact entries follow", file.display())]
    Damaged { file: PathBuf, offset: u64 },
    #[error("{} is damaged: wrong sequence number in the batch at byte {offset} or the one before", file.display())]
    OutOfOrder { file: PathBuf, offset: u64 },
    #[error("the journal cannot be read: {0}")]
    Io(#[from] io::Error),
}

/// Checks the journals in fjall's directory, and cuts off a torn write at the end of the last one.
pub(super) fn check(folder: &Path) -> Result<(), JournalError> {
    let mut journals = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "jnl") {
            let number = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
            journals.extend(number.map(|number| (number, path)));
        }
    }
    journals.sort();
    let last = journals.last().map(|(number, _)| *number);
    let mut min_seqno = 0;
    for (number, file) in journals {
        let mut reader = BufReader::with_capacity(1 << 18, File::open(&file)?);
        let mut intact = 0;
        while let Some(JournalBatch { seqno, bytes }) = batch(&mut reader)? {
            if !(min_seqno..SEQNO_LIMIT).contains(&seqno) {
                return Err(JournalError::OutOfOrder { file, offset: intact });
            }
            min_seqno = seqno + 1;
            intact += bytes;
        }
        let rest = read_rest(&file, intact)?;
        let torn = rest.iter().any(|byte| *byte != 0);
        if torn && (Some(number) != last || contains_batch(&rest)) {
            return Err(JournalError::Damaged { file, offset: intact });
        }
        if torn {
            tracing::warn!(file = %file.display(), offset = intact, "removing the journal's incomplete last write");
            let file = OpenOptions::new().write(true).open(&file)?;
            file.set_len(intact)?;
            file.sync_all()?;
        }
    }
    Ok(())
}

fn read_rest(path: &Path, from: u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(from))?;
    let mut rest = Vec::new();
    file.read_to_end(&mut rest)?;
    Ok(rest)
}

/// Returns whether `bytes` contain an intact batch after the end of a damaged one.
fn contains_batch(bytes: &[u8]) -> bool {
    let ends = bytes.windows(TRAILER.len()).enumerate().filter(|(_, window)| window == TRAILER);
    ends.filter_map(|(at, _)| bytes.get(at + TRAILER.len()..))
        .any(|mut rest| matches!(batch(&mut rest), Ok(Some(_))))
}

struct JournalBatch {
    seqno: u64,
    /// Size in the file.
    bytes: u64,
}

/// Reads the next batch. Returns `None` if it is not intact.
fn batch(reader: &mut impl Read) -> io::Result<Option<JournalBatch>> {
    let next = JournalBatchReader { reader, hasher: Xxh3::new(), bytes: 0 };
    match next.read() {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(None),
        result => result,
    }
}

struct JournalBatchReader<'a, R> {
    reader: &'a mut R,
    hasher: Xxh3,
    bytes: u64,
}

impl<R: Read> JournalBatchReader<'_, R> {
    fn read(mut self) -> io::Result<Option<JournalBatch>> {
        let [tag] = self.take()?;
        if tag != START {
            return Ok(None);
        }
        let items = u32::from_le_bytes(self.take()?);
        let seqno = u64::from_le_bytes(self.take()?);
        self.hasher = Xxh3::new();
        for _ in 0..items {
            match self.take()? {
                [ITEM] => self.item()?,
                [CLEAR] => drop(self.take::<8>()?),
                _ => return Ok(None),
            }
        }
        let sum = self.hasher.digest();
        let tag = self.take()?;
        let found = u64::from_le_bytes(self.take()?);
        let intact = tag == [END] && found == sum && self.take()? == *TRAILER;
        Ok(intact.then_some(JournalBatch { seqno, bytes: self.bytes }))
    }

    fn take<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.reader.read_exact(&mut bytes)?;
        self.hasher.update(&bytes);
        self.bytes += N as u64;
        Ok(bytes)
    }

    fn item(&mut self) -> io::Result<()> {
        let _type_compression_keyspace: [u8; 10] = self.take()?;
        let key = u16::from_le_bytes(self.take()?);
        let _length: [u8; 4] = self.take()?;
        let value = u32::from_le_bytes(self.take()?);
        let mut left = u64::from(key) + u64::from(value);
        let mut piece = [0; 1 << 12];
        while left > 0 {
            let size = piece.len().min(usize::try_from(left).unwrap_or(usize::MAX));
            let piece = piece.get_mut(..size).unwrap_or_default();
            self.reader.read_exact(piece)?;
            self.hasher.update(piece);
            self.bytes += size as u64;
            left -= size as u64;
        }
        Ok(())
    }
}
