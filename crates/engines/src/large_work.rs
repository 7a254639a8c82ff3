//! Keeps the parsing of huge prompts from delaying other requests.

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// Maximum input size that is processed inline. Parsing this much JSON takes a few milliseconds at
/// most.
const MAX_INLINE_BYTES: usize = 1 << 20;

/// Allows one large job at a time, which bounds the cores and the temporary memory that huge
/// prompts use.
static PERMITS: Semaphore = Semaphore::const_new(1);

/// Runs `work`, which reads `bytes` of input. Large work waits for other large work, and lets the
/// runtime's other tasks move to another thread.
pub async fn run<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes <= MAX_INLINE_BYTES || Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread
    {
        return work();
    }
    let _permit = PERMITS.acquire().await;
    tokio::task::block_in_place(work)
}
