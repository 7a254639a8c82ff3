//! Limits of the ingest path. Limits of the index itself are in `kvindex_core::limits`.

/// Largest payload of one event batch in bytes. A 10-million-token prefill in one-token pages needs
/// about 140 MB on the wire, but every engine splits it over many steps; 64 MiB is far above any
/// single step.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 64 << 20;

/// Largest ZeroMQ frame accepted from a socket, in bytes. Above the payload limit, so that an
/// oversized payload is counted as such. libzmq reserves the announced size, but uses memory only
/// for the bytes that arrive.
pub(crate) const MAX_FRAME_BYTES: i64 = 4 * MAX_PAYLOAD_BYTES as i64;

/// Digests of applied batches kept for each stream. An older duplicate is treated as a batch of a
/// new generation, which is safe but costs a replay.
pub(crate) const DIGEST_WINDOW: usize = 1024;

/// How long a resumed stream holds earlier batches while it waits for the index's last applied
/// batch, in milliseconds. Two subscriptions to one engine lag each other by far less. On timeout,
/// the held batches belong to a new generation.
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

/// Streams per ZeroMQ context. libzmq allows 1023 sockets per context, and a stream has up to ten:
/// its subscription, a replay, and the previous replay while it closes, each with the ends of a
/// monitor.
pub(crate) const MAX_STREAMS_PER_CONTEXT: usize = 100;

/// Maximum number of file descriptors that a subscription or a replay uses. The socket and both
/// ends of its monitor use two each, or one if libzmq was compiled with eventfd. The connection
/// uses another, as does the search for a reachable address of a host name.
pub const DESCRIPTORS_PER_SOCKET: usize = 8;

/// Maximum number of connections to an endpoint that kvindex binds. Only one engine should connect,
/// but it may overlap with its replacement.
pub const MAX_PEERS_OF_BOUND_SOCKET: usize = 8;

/// Capacity of the receive queue for each publisher, in messages. It is small so that a burst fits
/// into the byte budget: 512 MiB hold batches of 50 KB on 1,000 streams. More messages wait in the
/// kernel and in the engine's own queue (100,000 in vLLM and SGLang).
pub(crate) const QUEUED_MESSAGES: usize = 8;
