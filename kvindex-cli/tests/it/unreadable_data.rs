//! Stored data that has right checksums, but that this program cannot read, is refused and kept.
//! Each test changes a stored directory as a later release might, and then corrects the checksums.

use std::fs;
use std::ops::Range;
use std::path::Path;

use xxhash_rust::xxh3::{Xxh3, xxh3_64, xxh3_64_with_seed};

use crate::node::{run, unwrapped};
use crate::stored_data::VERSION_1;

const SNAPSHOT: &str = "snapshots/shard-0.snapshot";
const SEGMENT: &str = "log/segments/00000000000000000001.segment";
/// A byte that MessagePack never uses.
const RESERVED: u8 = 0xc1;

/// Changes a file of a data directory. Then no command may accept the directory or change the file.
#[track_caller]
fn assert_refused(name: &'static str, file: &str, change: impl FnOnce(&mut Vec<u8>)) {
    let directory = VERSION_1.directory(name);
    let path = Path::new(&directory.path).join(file);
    let mut bytes = fs::read(&path).unwrap();
    change(&mut bytes);
    fs::write(&path, &bytes).unwrap();
    // With peers, a node asks its cluster to replace damaged data. It must not ask for this data.
    let in_cluster =
        "serve --listen 127.0.0.1:0 --cluster-listen 127.0.0.1:0 --cluster-peers 127.0.0.1:1";
    for command in ["dump", "serve --listen 127.0.0.1:0", in_cluster] {
        let words: Vec<&str> = command.split(' ').chain(directory.flags()).collect();
        let finished = run(&words);
        let error = unwrapped(&finished.err);
        assert_eq!(finished.code, 1, "{command}: {finished:?}");
        assert!(error.contains("Start the release that wrote it"), "{error}");
        assert!(!error.contains("damaged"), "{error}");
        // Shards that have started earlier may have appended to the log.
        let is_kept = fs::read(&path).unwrap().starts_with(&bytes);
        assert!(is_kept, "{command} changed {file}");
    }
}

fn number_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(*bytes[at..].first_chunk().unwrap())
}

fn set_number(bytes: &mut [u8], at: usize, number: u64) {
    bytes[at..at + 8].copy_from_slice(&number.to_le_bytes());
}

fn position(bytes: &[u8], wanted: &[u8]) -> usize {
    let mut windows = bytes.windows(wanted.len());
    windows.position(|window| window == wanted).unwrap()
}

/// Changes the only frame of shard 0's snapshot.
fn change_frame(file: &mut Vec<u8>, change: impl FnOnce(&mut [u8])) {
    const FILE_HEADER: usize = 20;
    const FRAME_HEADER: usize = 12;
    let block = &file[FILE_HEADER + FRAME_HEADER..];
    let mut frame = lz4_flex::block::decompress_size_prepended(block).unwrap();
    change(&mut frame);
    let block = lz4_flex::block::compress_prepend_size(&frame);
    file.truncate(FILE_HEADER);
    file.extend((block.len() as u32).to_le_bytes());
    file.extend(xxh3_64_with_seed(&block, 0).to_le_bytes());
    file.extend(block);
}

/// Changes the index's part of that frame.
fn change_index(file: &mut Vec<u8>, change: impl FnOnce(&mut [u8])) {
    const HEADER: usize = 24;
    change_frame(file, |frame| {
        let start = position(frame, b"KVXSNAP\0");
        let end = frame.len() - 8;
        change(&mut frame[start + HEADER..end]);
        let checksum = xxh3_64(&frame[start..end]);
        set_number(frame, end, checksum);
    });
}

#[test]
fn snapshot_with_an_unknown_layout_is_refused() {
    let refuse = |change: fn(&mut Vec<u8>)| assert_refused("segments-snapshots", SNAPSHOT, change);
    refuse(|file| change_frame(file, |frame| frame[0] = RESERVED));
    refuse(|file| {
        change_frame(file, |frame| {
            frame[position(frame, b"\"workers\"") + 1] = b'W';
        });
    });
    refuse(|file| change_index(file, |body| body[0] = RESERVED));
}

#[test]
fn snapshot_that_fails_the_checks_of_the_import_is_refused() {
    assert_refused("sled-snapshots", SNAPSHOT, |file| {
        change_index(file, |body| {
            // Gives two workers the same id. MessagePack writes the length before a string.
            let at = position(body, b"\xa9of-tenant");
            body[at + 1..at + 10].copy_from_slice(b"restarted");
        });
    });
}

/// Changes the first commit of a segment that has an entry with commands. `change` gets the
/// commit's body, and the place of that entry's record in it.
fn change_commit(segment: &mut [u8], change: impl FnOnce(&mut [u8], Range<usize>)) {
    const HEADER: usize = 40;
    const ITEM_HEADER: usize = 19;
    const COMMANDS: u8 = 1;
    let mut start = 0;
    let end = loop {
        let end = start + HEADER + number_at(segment, start + 16) as usize;
        let body = &segment[start + HEADER..end];
        if body[0] == b'e' && body[ITEM_HEADER + 1] == COMMANDS {
            break end;
        }
        start = end;
    };
    let (header, body) = segment[start..end].split_at_mut(HEADER);
    let checksum_at = ITEM_HEADER + number_at(body, 11) as usize - 8;
    change(body, ITEM_HEADER..checksum_at);
    // A record's checksum also covers its shard and its index, which follow the item's kind.
    let mut record = Xxh3::new();
    record.update(&body[1..11]);
    record.update(&body[ITEM_HEADER..checksum_at]);
    set_number(body, checksum_at, record.digest());
    set_number(header, 24, xxh3_64(body));
    let checksum = xxh3_64_with_seed(&header[..32], start as u64);
    set_number(header, 32, checksum);
}

#[test]
fn log_with_an_unknown_layout_is_refused() {
    type Change = fn(&mut [u8], Range<usize>);
    const RECORD_HEADER: usize = 18;
    let changes: [Change; 3] = [
        // The length of the commit's first item, the record's kind, and the entry's encoding.
        |body, _| set_number(body, 11, u64::MAX),
        |body, record| body[record.start + 1] = 9,
        |body, record| body[record.start + RECORD_HEADER + 1] = 9,
    ];
    for change in changes {
        assert_refused("segments-log", SEGMENT, |file| change_commit(file, change));
    }
}
