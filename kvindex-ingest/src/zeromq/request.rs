//! One request to an engine's ROUTER socket, for a replay or a snapshot. Each request uses a new
//! DEALER socket, so that late replies to an earlier request cannot be mistaken for its own. (REQ does
//! not work: in libzmq it accepts a single reply.)

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, MaybeDone, maybe_done};
use kvindex_net::{Endpoint, NameOwner};

use super::readiness::AsyncSocket;
use super::resolver::{ResolvedEndpoint, until_reachable};
use super::watchdog::{MeteredContext, MeteredSocket};
use crate::error::catch_panic;
use crate::limits::MAX_FRAME_BYTES;

/// What to send, and how to receive the replies.
pub(super) struct Message {
    /// Names the socket in the log.
    pub(super) label: String,
    pub(super) frame: Vec<u8>,
    /// Capacity of the receive queue in messages.
    pub(super) queued_replies: i32,
}

/// Progress of a request.
pub(super) enum Request {
    /// The message waits for the address of the endpoint's host.
    Resolving(Message, MaybeDone<BoxFuture<'static, SocketAddr>>),
    /// The message was sent on this socket.
    Sent(AsyncSocket),
}

impl Request {
    /// Sends a message to `endpoint`, or starts to resolve its host. If that is the `publisher`'s
    /// host, its address is reused.
    pub(super) fn start(
        context: &MeteredContext,
        endpoint: Option<&str>,
        publisher: Option<&ResolvedEndpoint>,
        owner: &NameOwner,
        message: Message,
    ) -> io::Result<Self> {
        let endpoint = endpoint.ok_or_else(|| io::Error::other("no endpoint"))?;
        let endpoint = Endpoint::parse_replay(endpoint).map_err(io::Error::other)?;
        let Some(named) = endpoint.dns_address() else {
            return send(context, &endpoint.address(), &message);
        };
        if let Some(address) = publisher.and_then(|publisher| publisher.same_host_address(&named)) {
            return send(context, &format!("tcp://{address}"), &message);
        }
        let lookup = maybe_done(until_reachable(named, owner.clone()).boxed());
        Ok(Self::Resolving(message, lookup))
    }

    pub(super) fn is_ready(&mut self, context: &mut Context<'_>) -> bool {
        match self {
            Self::Resolving(_, lookup) => lookup.poll_unpin(context).is_ready(),
            Self::Sent(socket) => socket.has_message(context) || socket.get().was_cut(),
        }
    }

    /// Returns the socket on which the replies arrive; `None` until the host is resolved.
    pub(super) fn socket(
        &mut self,
        context: &MeteredContext,
    ) -> io::Result<Option<&MeteredSocket>> {
        // A busy stream does not call `is_ready`, so the lookup advances here too.
        if let Self::Resolving(message, lookup) = self
            && (&mut *lookup).now_or_never().is_some()
            && let Some(address) = Pin::new(lookup).take_output()
        {
            *self = send(context, &format!("tcp://{address}"), message)?;
        }
        Ok(match self {
            Self::Resolving(..) => None,
            Self::Sent(socket) => Some(socket.get()),
        })
    }
}

/// Sends a message to `address`, which is in ZeroMQ's form and has no host name.
fn send(context: &MeteredContext, address: &str, message: &Message) -> io::Result<Request> {
    catch_panic(|| {
        let socket = open_dealer(
            context,
            message.label.clone(),
            message.queued_replies,
            address,
        )?;
        let frames = [&b""[..], &message.frame];
        socket.lock().send_multipart(frames, zmq::DONTWAIT)?;
        AsyncSocket::new(socket).map(Request::Sent)
    })?
}

/// Opens a DEALER socket connected to `endpoint`.
pub(super) fn open_dealer(
    context: &MeteredContext,
    label: String,
    queued_replies: i32,
    endpoint: &str,
) -> zmq::Result<Arc<MeteredSocket>> {
    let dealer = context.socket(zmq::DEALER, label, &[])?;
    let socket = dealer.lock();
    socket.set_ipv6(true)?;
    socket.set_rcvhwm(queued_replies)?;
    socket.set_maxmsgsize(MAX_FRAME_BYTES)?;
    socket.connect(endpoint)?;
    drop(socket);
    Ok(dealer)
}
