//! Assembles a snapshot that is received in parts.

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use super::ids::NodeId;

/// Largest snapshot that a sender may announce, in bytes.
const MAX_BYTES: u64 = 64 << 30;

/// Holds at most one transfer. A new one replaces it.
#[derive(Debug, Default)]
pub(crate) struct IncomingSnapshot {
    current: Mutex<Option<Transfer>>,
}

#[derive(Debug)]
struct Transfer {
    from: NodeId,
    number: u64,
    total: u64,
    bytes: BytesMut,
}

impl IncomingSnapshot {
    /// Adds a part. Returns the snapshot once it is complete, and an error if the part does not follow the previous
    /// one.
    pub(crate) fn add_part(
        &self,
        from: NodeId,
        number: u64,
        offset: u64,
        total: u64,
        part: &[u8],
    ) -> Result<Option<Bytes>, ()> {
        let mut current = self.current.lock();
        if offset == 0 {
            *current = Some(Transfer { from, number, total, bytes: BytesMut::new() });
        }
        let transfer = current.as_mut().ok_or(())?;
        let ours = (transfer.from, transfer.number, transfer.total) == (from, number, total);
        let have = transfer.bytes.len() as u64;
        let fits = total <= MAX_BYTES && have + part.len() as u64 <= total;
        // Received before: the response was lost, or the network duplicated the request.
        if ours && offset + part.len() as u64 <= have && offset < have {
            return Ok(None);
        }
        if !ours || offset != have || !fits {
            return Err(());
        }
        transfer.bytes.extend_from_slice(part);
        if transfer.bytes.len() as u64 == total {
            return Ok(current.take().map(|transfer| transfer.bytes.freeze()));
        }
        Ok(None)
    }
}
