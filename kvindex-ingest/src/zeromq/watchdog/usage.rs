//! Calculates how much memory libzmq holds for one connection: the bytes that it has read but not
//! yet delivered, plus *overhead*, its extra memory for each message part. A *sample* is one
//! reading of the kernel's byte counter. This module does no I/O.

/// Allowance for a connection's handshake. These bytes are not counted.
const HANDSHAKE_BYTES: u64 = 256;

/// Maximum number of times that skipped bytes (read by libzmq, but not part of a delivered message)
/// are attributed to the handshake. Once is not enough, because a sample may have seen only the
/// start of the handshake.
const HANDSHAKE_SKIPS: u8 = 2;

/// Largest ZMTP heartbeat, rounded up. A heartbeat takes no memory, but it can abort the process;
/// see `QUEUED_MESSAGES`.
const HEARTBEAT_BYTES: u64 = 32;

/// Upper bound on libzmq's memory per received byte, with a margin. An empty part takes 2 bytes on
/// the wire and 64 in memory.
const MAX_OVERHEAD_PER_BYTE: u64 = 64;

/// Allowance for the memory that a connection's buffers need on first use. This overhead is not
/// counted.
const FIXED_OVERHEAD_BYTES: u64 = 32 << 10;

/// Returns the minimum size of a frame on the wire, in bytes.
pub(super) fn wire_bytes(frame_len: usize) -> u64 {
    frame_len as u64 + if frame_len <= 255 { 2 } else { 9 }
}

/// The counters of one connection, in bytes.
#[derive(Debug, Default)]
pub(super) struct ConnectionUsage {
    /// Bytes that libzmq had read at the last sample.
    read: u64,
    /// Bytes that libzmq has delivered or dropped.
    released: u64,
    /// Bytes before the first message. They are never released, because libzmq keeps the
    /// handshake's properties.
    handshake: u64,
    /// Number of deliveries that have added to `handshake`.
    handshake_skips: u8,
    /// Value of `read` at the last time that no complete message was waiting.
    read_when_drained: u64,
    /// Bytes that were read and not released at the last sample.
    unread: u64,
    /// Increase of `unread` in the last sample.
    increase: u64,
    overhead: u64,
}

impl ConnectionUsage {
    /// Records a delivered message.
    pub(super) fn deliver(&mut self, wire_bytes: u64) {
        // This message was not complete when the queue was last empty, so all bytes read by then
        // have now been consumed. Account for all of them. Otherwise data that libzmq drops
        // (heartbeats, other topics) would count as held forever.
        self.released += wire_bytes;
        let skipped = self
            .read_when_drained
            .saturating_sub(self.released + self.handshake);
        if skipped > 0 && self.handshake_skips < HANDSHAKE_SKIPS {
            self.handshake += skipped;
            self.handshake_skips += 1;
        } else {
            self.released += skipped;
        }
    }

    /// Records that no complete message is waiting.
    pub(super) fn drained(&mut self) {
        self.read_when_drained = self.read;
    }

    /// Records the total that libzmq has read by now.
    pub(super) fn sample(&mut self, read: u64) -> Reading {
        self.released = self.released.min(read);
        // Reduce the overhead in proportion to the bytes that were released since the last sample.
        let remaining = self
            .read
            .saturating_sub(self.released + HANDSHAKE_BYTES)
            .min(self.unread);
        self.overhead =
            (self.overhead as f64 * remaining as f64 / self.unread.max(1) as f64) as u64;
        self.read = read;
        self.unread = read.saturating_sub(self.released + HANDSHAKE_BYTES);
        self.increase = self.unread.saturating_sub(remaining);
        Reading {
            increase: self.increase,
            max_overhead: self.max_overhead(),
        }
    }

    fn max_overhead(&self) -> u64 {
        self.increase.saturating_sub(HEARTBEAT_BYTES) * MAX_OVERHEAD_PER_BYTE
    }

    /// Adds `overhead`, capped at the amount that the last sample's bytes could have caused.
    pub(super) fn charge(&mut self, overhead: u64) {
        self.overhead += overhead.min(self.max_overhead());
    }

    /// Returns the memory that libzmq held at the last sample.
    pub(super) fn held(&self) -> u64 {
        self.unread + self.overhead.saturating_sub(FIXED_OVERHEAD_BYTES)
    }
}

/// Data that a connection or socket received since the last sample and has not delivered yet.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Reading {
    /// Bytes on the wire.
    pub(super) increase: u64,
    /// Upper bound on the extra memory that libzmq needs for these bytes.
    pub(super) max_overhead: u64,
}

/// Returns the overhead of each sample: an equal share of the `growth` in libzmq's memory that the
/// received bytes do not explain. The kernel counts bytes, not message parts, so only this growth
/// reveals a flood of small parts.
pub(super) fn share_overhead(growth: u64, samples: &[Reading]) -> Vec<u64> {
    let mut rest = growth.saturating_sub(samples.iter().map(|sample| sample.increase).sum());
    let mut order: Vec<_> = (0..samples.len())
        .filter(|at| samples[*at].max_overhead > 0)
        .collect();
    order.sort_unstable_by_key(|at| samples[*at].max_overhead);
    let mut shares = vec![0; samples.len()];
    for (done, at) in order.iter().enumerate() {
        shares[*at] = samples[*at]
            .max_overhead
            .min(rest / (order.len() - done) as u64);
        rest -= shares[*at];
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_bytes_do_not_add_up() {
        let mut usage = ConnectionUsage::default();
        let mut read = 0;
        for _ in 0..1_000 {
            read += 5_000 + wire_bytes(100);
            usage.deliver(wire_bytes(100));
            usage.sample(read);
            usage.drained();
            assert!(
                usage.held() <= 5_000 * (1 + u64::from(HANDSHAKE_SKIPS)),
                "{usage:?}"
            );
        }
    }

    #[test]
    fn large_handshake_stays_counted() {
        for seen_before_the_first_message in [0, 1_000, 30_000_000] {
            let mut usage = ConnectionUsage::default();
            let mut read = HANDSHAKE_BYTES + 30_000_000;
            usage.sample(seen_before_the_first_message);
            for _ in 0..10 {
                usage.drained();
                usage.deliver(100);
                read += 100;
                usage.sample(read);
                assert_eq!(usage.held(), 30_000_000);
            }
        }
    }

    #[test]
    fn incomplete_message_counts_although_the_queue_is_empty() {
        let mut usage = ConnectionUsage::default();
        for read in (1..=10).map(|step| step * 1_000_000) {
            usage.sample(read);
            usage.drained();
            assert_eq!(usage.held(), read - HANDSHAKE_BYTES);
        }
    }

    #[test]
    fn messages_of_an_earlier_connection_leave_no_credit() {
        let mut usage = ConnectionUsage::default();
        usage.deliver(1_000_000);
        usage.sample(100);
        usage.sample(500_100);
        assert_eq!(usage.held(), 500_000 - HANDSHAKE_BYTES);
    }

    #[test]
    fn overhead_is_released_with_its_bytes() {
        let mut usage = ConnectionUsage::default();
        usage.sample(HANDSHAKE_BYTES + 2_000);
        usage.charge(100_000);
        usage.deliver(1_000);
        usage.sample(HANDSHAKE_BYTES + 2_000);
        assert_eq!(usage.held(), 51_000 - FIXED_OVERHEAD_BYTES);
    }

    #[test]
    fn only_new_unread_bytes_are_charged_with_overhead() {
        let samples = [0, HEARTBEAT_BYTES, HEARTBEAT_BYTES + 1, 100_000, 100_000]
            .map(|bytes| ConnectionUsage::default().sample(HANDSHAKE_BYTES + bytes));
        let wire: u64 = samples.iter().map(|sample| sample.increase).sum();
        assert_eq!(share_overhead(wire, &samples), [0; 5]);
        assert_eq!(
            share_overhead(wire + 2_000_064, &samples),
            [0, 0, 64, 1_000_000, 1_000_000]
        );
    }
}
