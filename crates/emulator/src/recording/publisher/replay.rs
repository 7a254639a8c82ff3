//! Answers to replay requests, in both frame formats and with injected faults.

use zmq::{DONTWAIT, Socket};

use super::PublisherError;
use super::engine::{RecordedEngine, socket_error};
use super::options::{ReplayFault, ReplayFrames};
use crate::recording::container::Record;

/// Seq of the end marker.
const END_SEQ: [u8; 8] = [0xff; 8];

/// Counters of handled replay requests.
#[derive(Default)]
pub(super) struct ReplayCounts {
    pub(super) requests: u64,
    pub(super) messages: u64,
    pub(super) bad: u64,
}

/// Answers all pending requests of one engine.
pub(super) fn serve(
    engine: &mut RecordedEngine,
    records: &[Record],
    frames: ReplayFrames,
) -> Result<ReplayCounts, PublisherError> {
    let mut served = ReplayCounts::default();
    while let Some(router) = &engine.router {
        let request = match router.recv_multipart(DONTWAIT) {
            Ok(request) => request,
            Err(zmq::Error::EAGAIN) => break,
            Err(zmq::Error::EINTR) => continue,
            Err(e) => return Err(socket_error(engine.index, "read a replay request")(e)),
        };
        let [peer, _delimiter, start] = request.as_slice() else {
            // Like real engines, ignore requests without exactly three frames.
            served.bad += 1;
            continue;
        };
        let Ok(start) = <[u8; 8]>::try_from(start.as_slice()) else {
            served.bad += 1;
            continue;
        };
        served.requests += 1;
        let writer = ReplayWriter {
            router,
            peer,
            frames,
        };
        let wanted = engine
            .buffer
            .iter()
            .filter_map(|&position| records.get(position))
            .filter(|record| record.seq >= u64::from_be_bytes(start));
        let sent = writer.send_records(wanted, engine.replay_fault);
        served.messages += sent.map_err(socket_error(engine.index, "answer a replay request"))?;
        if matches!(engine.replay_fault, ReplayFault::DieMidway(_)) {
            engine.router = None;
        }
    }
    Ok(served)
}

struct ReplayWriter<'a> {
    router: &'a Socket,
    peer: &'a [u8],
    frames: ReplayFrames,
}

impl ReplayWriter<'_> {
    fn send_records<'r>(
        &self,
        records: impl Iterator<Item = &'r Record>,
        fault: ReplayFault,
    ) -> Result<u64, zmq::Error> {
        let limit = match fault {
            ReplayFault::Silent => return Ok(0),
            ReplayFault::Garbage => return self.send_garbage(),
            ReplayFault::DieMidway(n) | ReplayFault::StallAfter(n) => n,
            ReplayFault::None | ReplayFault::NoEndMarker => usize::MAX,
        };
        let mut sent = 0;
        for record in records.take(limit) {
            self.message(&record.topic, &record.seq.to_be_bytes(), &record.payload)?;
            sent += 1;
        }
        if fault == ReplayFault::None {
            self.message(b"", &END_SEQ, b"")?;
        }
        Ok(sent)
    }

    fn message(&self, topic: &[u8], seq: &[u8], payload: &[u8]) -> Result<(), zmq::Error> {
        match self.frames {
            ReplayFrames::Three => self.send(&[b"", topic, seq, payload]),
            ReplayFrames::Two => self.send(&[b"", seq, payload]),
        }
    }

    fn send_garbage(&self) -> Result<u64, zmq::Error> {
        self.send(&[b"\xde\xad\xbe\xef"])?;
        self.send(&[b"", b"", b"short", b"\xc1"])?;
        self.send(&[b"", b"", b"", b"", b"", b"", b""])?;
        // Valid frames, but an invalid payload: msgpack never uses the byte 0xc1.
        self.message(b"", &0u64.to_be_bytes(), b"\xc1\xc1")?;
        Ok(0)
    }

    fn send(&self, frames: &[&[u8]]) -> Result<(), zmq::Error> {
        let all = std::iter::once(self.peer).chain(frames.iter().copied());
        self.router.send_multipart(all, 0)
    }
}
