//! Works around a bug in sled: a flush that sometimes waits forever.
//!
//! Even if every buffer is written and the current one is empty, sled 0.34.7 may conclude that data
//! are missing. `flush`, and the flush when a database is dropped, then wait for a write that never
//! happens. Any further write ends the wait. Therefore a flush runs on its own thread, and if it
//! takes long, the calling thread writes a dummy value. A database is dropped only after a flush
//! that had nothing to do.

use sled::Db;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

/// Key that is written to end a stuck flush. It cannot collide with the keys of a shard's log,
/// whose third byte is 0 or 1.
const KEY: &[u8] = b"nudge";
/// Time after which a flush is assumed to be stuck. If it is only slow, the extra write is
/// harmless.
const STUCK_AFTER: Duration = Duration::from_millis(200);
/// Number of attempts after which the disk is considered faulty.
const MAX_ATTEMPTS: usize = 300;

/// A flush of sled failed, or did not finish in time.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct FlushError(String);

/// Flushes the database. Returns the number of flushed bytes.
pub(super) fn flush(db: &Db) -> Result<usize, FlushError> {
    let (sender, results) = sync_channel(MAX_ATTEMPTS + 1);
    spawn_flush(db, &sender)?;
    let mut running = 1;
    for length in 0..MAX_ATTEMPTS {
        match results.recv_timeout(STUCK_AFTER) {
            Ok(result) => {
                // Wait for the other flush threads, because each holds a handle to the database.
                wait(&results, running - 1)?;
                return result.map_err(|error| FlushError(error.to_string()));
            }
            Err(RecvTimeoutError::Disconnected) => {
                return Err(FlushError("a flush thread ended without a result".into()));
            }
            Err(RecvTimeoutError::Timeout) => {
                db.insert(KEY, vec![0; length])
                    .map_err(|error| FlushError(error.to_string()))?;
                spawn_flush(db, &sender)?;
                running += 1;
            }
        }
    }
    Err(FlushError(format!(
        "the flush did not finish within {} s",
        STUCK_AFTER.as_secs_f64() * 300.0
    )))
}

/// Flushes until no unflushed bytes remain, then drops the database.
pub(super) fn close(db: Db) {
    for _ in 0..MAX_ATTEMPTS {
        match flush(&db) {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) => {
                tracing::error!(%error, "cannot flush sled before closing it");
                break;
            }
        }
    }
    drop(db);
}

fn spawn_flush(db: &Db, sender: &SyncSender<sled::Result<usize>>) -> Result<(), FlushError> {
    let db = db.clone();
    let sender = sender.clone();
    let flush = move || {
        let result = db.flush();
        drop(db);
        let _ = sender.send(result);
    };
    let thread = thread::Builder::new()
        .name("sled-flush".into())
        .spawn(flush);
    thread
        .map(drop)
        .map_err(|error| FlushError(error.to_string()))
}

fn wait(results: &Receiver<sled::Result<usize>>, running: usize) -> Result<(), FlushError> {
    (0..running).try_for_each(|_| {
        results
            .recv()
            .map(drop)
            .map_err(|error| FlushError(error.to_string()))
    })
}
