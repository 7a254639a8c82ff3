//! The sockets of one engine: an XPUB for events and a ROUTER for replay requests.
//!
//! XPUB has the same wire format as PUB, but also reports subscriptions.

use std::collections::VecDeque;

use zmq::{Context, DONTWAIT, Socket, SocketType};

use super::options::{PublisherOptions, ReplayFault};
use super::{EngineEndpoints, PublisherError};
use crate::recording::container::Record;
use crate::recording::header::EngineHeader;
use kvindex_net::ReservedPort;

pub(super) struct RecordedEngine {
    pub(super) index: u32,
    pub(super) endpoints: EngineEndpoints,
    /// Positions of the records since the engine's last recorded start (its *generation*), to
    /// publish them again after an injected restart.
    pub(super) history: Vec<usize>,
    /// Whether this generation's records must be published again before playing continues. Set
    /// after a requested restart.
    pub(super) needs_republish: bool,
    pub(super) replay_fault: ReplayFault,
    /// Subscriptions since the sockets were opened.
    pub(super) subscriptions: usize,
    /// Positions of the records that can be replayed.
    pub(super) buffer: VecDeque<usize>,
    /// Whether the publish socket connects to a subscriber's endpoint instead of binding one.
    connects: bool,
    publish: Option<Socket>,
    pub(super) router: Option<Socket>,
    /// Keeps the ports reserved during a restart.
    _ports: Vec<ReservedPort>,
}

/// Adds the engine and the failed operation to a socket error.
pub(super) fn socket_error(
    engine: u32,
    operation: &'static str,
) -> impl Fn(zmq::Error) -> PublisherError {
    move |source| PublisherError::Socket {
        engine,
        doing: operation,
        source,
    }
}

impl RecordedEngine {
    /// Opens both sockets. Ports chosen by the OS are reused after a restart.
    pub(super) fn open_first(
        context: &Context,
        header: &EngineHeader,
        options: &PublisherOptions,
    ) -> Result<Self, PublisherError> {
        let mut ports = Vec::new();
        let mut address = |port: Option<u16>| {
            if port.is_none()
                && options.host == "127.0.0.1"
                && let Ok(reserved) = ReservedPort::new()
            {
                let address = reserved.address();
                ports.push(reserved);
                return format!("tcp://{address}");
            }
            // Cannot overflow: `PublisherOptions::check` limits port + index.
            let port = port.map_or("*".into(), |p| (u32::from(p) + header.index).to_string());
            if options.host.contains(':') && !options.host.starts_with('[') {
                format!("tcp://[{}]:{port}", options.host)
            } else {
                format!("tcp://{}:{port}", options.host)
            }
        };
        let publish_to = options.publish_to.get(&header.index).cloned();
        let mut engine = Self {
            index: header.index,
            endpoints: EngineEndpoints {
                engine: header.index,
                name: header.name.clone(),
                topic: header.topic.clone(),
                dp_rank: header.dp_rank,
                publish: publish_to.clone().unwrap_or_else(|| address(options.port)),
                replay: address(options.replay_port),
            },
            history: Vec::new(),
            needs_republish: false,
            replay_fault: options
                .faults
                .replay
                .get(&header.index)
                .copied()
                .unwrap_or_default(),
            subscriptions: 0,
            buffer: VecDeque::new(),
            connects: publish_to.is_some(),
            publish: None,
            router: None,
            _ports: ports,
        };
        engine.open_publish(context, options)?;
        engine.open_router(context, options)?;
        Ok(engine)
    }

    /// Opens the closed sockets on the same ports as before.
    pub(super) fn open(
        &mut self,
        context: &Context,
        options: &PublisherOptions,
    ) -> Result<(), PublisherError> {
        if self.publish.is_none() {
            self.open_publish(context, options)?;
        }
        if self.router.is_none() {
            self.open_router(context, options)?;
        }
        Ok(())
    }

    /// Stops the engine: closes its sockets and clears its replay buffer.
    pub(super) fn close(&mut self) {
        self.publish = None;
        self.router = None;
        self.buffer.clear();
        self.subscriptions = 0;
    }

    fn open_publish(
        &mut self,
        context: &Context,
        options: &PublisherOptions,
    ) -> Result<(), PublisherError> {
        let setup_error = socket_error(self.index, "set up the publish socket");
        let socket = context.socket(SocketType::XPUB).map_err(&setup_error)?;
        // Report every subscription, not only the first one of a topic.
        socket.set_xpub_verbose(true).map_err(&setup_error)?;
        socket.set_sndhwm(options.hwm).map_err(&setup_error)?;
        if self.connects {
            connect(&socket, &self.endpoints.publish, options).map_err(&setup_error)?;
        } else {
            self.endpoints.publish = bind(&socket, &self.endpoints.publish, options)?;
        }
        self.publish = Some(socket);
        Ok(())
    }

    fn open_router(
        &mut self,
        context: &Context,
        options: &PublisherOptions,
    ) -> Result<(), PublisherError> {
        let setup_error = socket_error(self.index, "set up the replay socket");
        let socket = context.socket(SocketType::ROUTER).map_err(&setup_error)?;
        // No limit: a replay may be as long as the buffer, and a full queue would truncate it.
        socket.set_sndhwm(0).map_err(&setup_error)?;
        let endpoint = bind(&socket, &self.endpoints.replay, options)?;
        self.endpoints.replay = endpoint;
        self.router = Some(socket);
        Ok(())
    }

    /// Publishes one record. Does nothing while the engine is stopped.
    pub(super) fn send(&self, record: &Record) -> Result<(), PublisherError> {
        let Some(socket) = &self.publish else {
            return Ok(());
        };
        let seq = record.seq.to_be_bytes();
        let frames: [&[u8]; 3] = [&record.topic, &seq, &record.payload];
        socket
            .send_multipart(frames, 0)
            .map_err(socket_error(self.index, "publish"))
    }

    /// Adds a record to the replay buffer. Drops the oldest one if the buffer is full.
    pub(super) fn buffer_for_replay(&mut self, position: usize, limit: usize) {
        if self.buffer.len() >= limit {
            self.buffer.pop_front();
        }
        self.buffer.push_back(position);
    }

    /// Counts new subscriptions.
    pub(super) fn take_subscriptions(&mut self) -> Result<(), PublisherError> {
        let Some(socket) = &self.publish else {
            return Ok(());
        };
        loop {
            match socket.recv_bytes(DONTWAIT) {
                Ok(message) if message.first() == Some(&1) => self.subscriptions += 1,
                Ok(_) => {}
                Err(zmq::Error::EAGAIN) => return Ok(()),
                Err(zmq::Error::EINTR) => {}
                Err(e) => return Err(socket_error(self.index, "read subscriptions")(e)),
            }
        }
    }

    pub(super) fn sockets(&self) -> impl Iterator<Item = &Socket> {
        self.publish.iter().chain(&self.router)
    }
}

fn prepare(socket: &Socket, endpoint: &str, options: &PublisherOptions) -> Result<(), zmq::Error> {
    socket.set_linger(i32::try_from(options.linger.as_millis()).unwrap_or(i32::MAX))?;
    socket.set_ipv6(endpoint.contains('['))
}

/// Connects, now or as soon as the endpoint is bound. Until then messages are lost, as with a real
/// engine.
fn connect(socket: &Socket, endpoint: &str, options: &PublisherOptions) -> Result<(), zmq::Error> {
    prepare(socket, endpoint, options)?;
    socket.connect(endpoint)
}

/// Binds the socket and returns the resulting endpoint.
fn bind(
    socket: &Socket,
    endpoint: &str,
    options: &PublisherOptions,
) -> Result<String, PublisherError> {
    let bad = |source| PublisherError::Bind {
        endpoint: endpoint.to_owned(),
        source,
    };
    prepare(socket, endpoint, options).map_err(bad)?;
    socket.bind(endpoint).map_err(bad)?;
    let bound = socket.get_last_endpoint().map_err(bad)?;
    // Always valid UTF-8 in practice; otherwise fall back to the requested endpoint.
    Ok(bound.unwrap_or_else(|_| endpoint.to_owned()))
}
