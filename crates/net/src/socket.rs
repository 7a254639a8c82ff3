//! Socket options of all listeners and links, and the timeouts after which a connection counts as dead.

use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::time::Duration;
use tokio::net::TcpStream;

/// Maximum number of unsent bytes that the kernel buffers for a peer link. Heartbeats are sent after them: next to
/// eight 1 MiB parts on a 1 Gbit/s link, the median heartbeat took 45 ms without this limit and 8 ms with it.
const MAX_UNSENT_BYTES: u32 = 128 << 10;

/// Time without acknowledgement of sent data after which the kernel closes a connection between nodes.
const PEER_ACK_TIMEOUT: Duration = Duration::from_secs(3);

/// The same for clients, which may be far away. Also closes an HTTP/1 connection whose client has stopped reading; for
/// HTTP/2 see `response_body.rs`.
const CLIENT_ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// Idle time before the first keep-alive probe, and interval between probes.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(10));

/// Sets the options of a connection between nodes.
pub fn tune_peer(socket: &SockRef<'_>) -> io::Result<()> {
    tune(socket, PEER_ACK_TIMEOUT)?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_notsent_lowat(MAX_UNSENT_BYTES)?;
    Ok(())
}

/// Sets the options of a client's connection.
pub(crate) fn tune_client(stream: &TcpStream) -> io::Result<()> {
    tune(&SockRef::from(stream), CLIENT_ACK_TIMEOUT)
}

fn tune(socket: &SockRef<'_>, ack_timeout: Duration) -> io::Result<()> {
    // Send small responses without delay.
    socket.set_tcp_nodelay(true)?;
    let (idle, interval) = KEEP_ALIVE;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(idle).with_interval(interval))?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(ack_timeout))?;
    Ok(())
}
