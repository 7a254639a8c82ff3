//! Lets the demos change their own nodes on every system.
//!
//! A node accepts changes only from its own user, and refuses them if the kernel does not name a
//! connection's user, as in some sandboxes. There, a demo's node on loopback trusts all users.

use axum::http::Extensions;
use kvindex_net::{ConnectionInfo, SocketUser, TlsMode};
use kvindex_server::config::Config;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};

/// Returns the configuration of a node in this process, whose listener is bound to `listen`.
pub(crate) fn node_config(listen: SocketAddr) -> Config {
    let mut config = Config::defaults();
    config.listen = listen;
    config.access.remote_changes = listen.ip().is_loopback() && !is_own_user_recognized();
    config
}

/// Returns true if a node would recognize the connections of this process as its own user's.
pub(crate) fn is_own_user_recognized() -> bool {
    matches!(own_connection_user(), Ok(SocketUser::Trusted))
}

fn own_connection_user() -> io::Result<SocketUser> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let server = listener.local_addr()?;
    let stream = TcpStream::connect(server)?;
    let connection = ConnectionInfo::new(stream.local_addr()?, server, &TlsMode::Plaintext);
    Ok(connection.user(&Extensions::new()))
}
