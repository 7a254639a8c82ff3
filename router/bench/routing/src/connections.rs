//! Opens the connections that a scheduler asks for, as a node does: with a request of one token
//! that names the source.

use std::collections::VecDeque;

use foldhash::HashMap;
use kvindex_scheduler::{Connection, ConnectionOutcome, Scheduler};

use crate::router::{Opening, World};

/// Seconds from the response until the connection counts as open, because the handshake runs beside
/// the request.
const SETTLING_S: f64 = 1.0;

#[derive(Default)]
pub(crate) struct Connections {
    requests: usize,
    unsent: Vec<Opening>,
    /// By the number of their request.
    unanswered: HashMap<usize, Connection>,
    /// With the times at which they count as open.
    settling: VecDeque<(f64, Connection)>,
}

impl Connections {
    /// Reports the connections that have opened, and takes the next ones.
    pub(crate) fn tick(&mut self, world: &World, scheduler: &mut Scheduler) {
        while let Some(&(open_at, connection)) = self.settling.front()
            && open_at <= world.now
        {
            scheduler.record_connection(world.time(), connection, ConnectionOutcome::Opened);
            self.settling.pop_front();
        }
        for connection in scheduler.take_connections(world.time()) {
            self.unanswered.insert(self.requests, connection);
            self.unsent.push(Opening {
                number: self.requests,
                engine: connection.from.index(),
                source: connection.to.index(),
            });
            self.requests += 1;
        }
    }

    pub(crate) fn take_unsent(&mut self) -> Vec<Opening> {
        std::mem::take(&mut self.unsent)
    }

    /// A response does not show whether the source has accepted the connection.
    pub(crate) fn record_response(&mut self, now: f64, number: usize) {
        if let Some(connection) = self.unanswered.remove(&number) {
            self.settling.push_back((now + SETTLING_S, connection));
        }
    }
}
