//! Limits of the ingest path. A *stream* receives one engine rank's event batches, combines them
//! into *commands*, and *proposes* (submits) these to the index or its replicated log. The *byte
//! budget* limits the memory of events that are not applied yet. Limits of the index itself are in
//! `kvindex_core::limits`.

/// Largest payload of one event batch in bytes. A 10-million-token prefill in one-token pages needs
/// about 140 MB on the wire, but every engine splits it over many steps; 64 MiB is far above any
/// single step.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 64 << 20;

/// Largest ZeroMQ frame accepted from a socket, in bytes. It exceeds the payload limit, so that an
/// oversized payload is still received and can be counted as too large. libzmq reserves the size in
/// the frame's header, but uses memory only for the bytes that arrive.
pub(crate) const MAX_FRAME_BYTES: i64 = 4 * MAX_PAYLOAD_BYTES as i64;

/// Number of recently applied batches whose digests each stream keeps to recognize duplicates. A
/// duplicate of an older batch is mistaken for an engine restart (a new generation), which is safe
/// but costs a replay.
pub(crate) const DIGEST_WINDOW: usize = 1024;

/// A stream that resumes from the index's position may first receive batches numbered below the
/// last applied batch. It holds them for up to this many milliseconds while it waits to receive the
/// last applied batch again, which proves that the engine has not restarted. Two subscriptions to
/// one engine lag each other by far less. On timeout, the engine counts as restarted, and the held
/// batches start a new generation.
pub(crate) const MAX_RESUME_WAIT_MS: u64 = 2_000;

/// Maximum number of blocks in a command that combines several batches.
pub(crate) const MAX_BLOCKS_PER_COMMAND: usize = 16_384;

/// Maximum size of a command that combines several batches, in bytes of the log entry.
pub(crate) const MAX_BYTES_PER_COMMAND: usize = 256 << 10;

/// Number of blocks at which a stream proposes its commands. Its remaining events wait for the next
/// proposal.
pub(crate) const MAX_PROPOSAL_BLOCKS: usize = 4 * MAX_BLOCKS_PER_COMMAND;

/// Lower bound on the size at which a stream proposes its commands, in bytes. Between this and
/// [`MAX_PROPOSAL_BYTES`], the size is chosen so that all streams' proposals together use a quarter
/// of the byte budget.
pub(crate) const MIN_PROPOSAL_BYTES: usize = 4 << 10;

/// Upper bound on the size at which a stream proposes its commands, in bytes.
pub(crate) const MAX_PROPOSAL_BYTES: usize = 4 * MAX_BYTES_PER_COMMAND;

/// Number of messages that a stream reads before it yields to other tasks.
pub(crate) const MESSAGES_PER_ROUND: usize = 512;

/// Longest ZeroMQ topic or endpoint text in bytes.
pub(crate) const MAX_ENDPOINT_BYTES: usize = 1024;

/// Streams per ZeroMQ context. libzmq allows 1023 sockets per context, and a stream has up to 15: its
/// subscription, a replay, a snapshot, and the previous replay and snapshot while they close, each
/// with a socket pair that monitors its connection.
pub(crate) const MAX_STREAMS_PER_CONTEXT: usize = 64;

/// Largest snapshot of an engine, in bytes of log entries. A block takes 16, and SGLang's snapshots
/// have at most a million blocks by default.
pub(crate) const MAX_SNAPSHOT_BYTES: usize = 256 << 20;

/// Longest time from the request of a snapshot to its last chunk, in milliseconds.
pub(crate) const MAX_SNAPSHOT_MS: u64 = 60_000;

/// Maximum number of file descriptors that a subscription, a replay or a snapshot uses. The socket and both
/// ends of its monitor use two each, or one if libzmq was compiled with eventfd. The connection
/// uses another, as does the search for a reachable address of a host name.
pub const DESCRIPTORS_PER_SOCKET: usize = 8;

/// Maximum number of connections to an endpoint that kvindex binds. Only one engine should connect,
/// but it may overlap with its replacement.
pub const MAX_PEERS_OF_BOUND_SOCKET: usize = 8;

/// Capacity of the receive queue for each publisher, in messages. It is small so that a burst fits
/// into the byte budget: 512 MiB hold batches of 50 KB on 1,000 streams. More messages wait in the
/// kernel and in the engine's own queue (100,000 in vLLM and SGLang).
///
/// If a connection is reset while this queue is full, and a ZMTP heartbeat waits behind the queue,
/// libzmq aborts the process (its issue 4364). Only a queue without a limit avoids that. vLLM and
/// SGLang send no heartbeats.
pub(crate) const QUEUED_MESSAGES: usize = 8;

/// Capacity of the receive queues of the first streams, in messages. It holds a tick's batches of a
/// fast engine. It also saves wake-ups, because libzmq's thread is woken whenever half of a queue's
/// capacity has been read. libzmq can stall if the capacity of a connected socket changes.
pub(crate) const LONG_QUEUE_MESSAGES: usize = 32;

/// Bytes of the byte budget for each stream with a long queue. With batches of 50 KB, the longer
/// queues together then take 1/32 of the budget. With a larger share, a large fleet's full queues can
/// make the watchdog close connections.
pub(crate) const BUDGET_PER_LONG_QUEUE: usize =
    32 * (LONG_QUEUE_MESSAGES - QUEUED_MESSAGES) * 50_000;
