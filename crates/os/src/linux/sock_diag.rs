//! Finds the user at the other end of a loopback connection, with sock_diag(7).
//!
//! The kernel answers for one socket from its hash table, within the call that sends the request.
//! So the lookup takes microseconds, and never waits. `/proc/net/tcp` has the same facts, but lists
//! all sockets of the machine. The netlink crates would add several packages for this one message.

use socket2::{Domain, Protocol, Socket, Type};
use std::fs::read_to_string;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr};

use crate::SocketUser;

/// The message type of request and reply, from `linux/sock_diag.h`.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// The size of `nlmsghdr` and `inet_diag_msg`, and the offsets of their fields.
const REPLY_BYTES: usize = 88;
const TYPE_AT: usize = 4;
const PORTS_AT: usize = 20;
const UID_AT: usize = 80;
const INODE_AT: usize = 84;
/// The index of `lo` in every network namespace.
const LOOPBACK_INTERFACE: u32 = 1;
/// The default of `kernel.overflowuid`.
const OVERFLOW_UID: u32 = 65_534;

/// Returns who has opened the TCP socket at `client` that is connected to `server`. Both are
/// loopback addresses.
#[must_use]
pub fn socket_user(client: SocketAddr, server: SocketAddr) -> SocketUser {
    let own = rustix::process::geteuid().as_raw();
    match socket_uid(client, server) {
        None => SocketUser::Unknown,
        Some(0) => SocketUser::Trusted,
        Some(uid) if uid != own => SocketUser::Other,
        Some(uid) if stands_for_unmapped_users(uid) => SocketUser::Unknown,
        Some(_) => SocketUser::Trusted,
    }
}

fn socket_uid(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    let protocol = Protocol::from(libc::NETLINK_SOCK_DIAG);
    let kind = Type::DGRAM.nonblocking();
    let mut netlink = Socket::new(Domain::from(libc::AF_NETLINK), kind, Some(protocol)).ok()?;
    netlink.write_all(&request(client, server)).ok()?;
    let mut reply = [0u8; REPLY_BYTES];
    netlink.read_exact(&mut reply).ok()?;
    let number = |at: usize| reply[at..].first_chunk().copied().map(u32::from_ne_bytes);

    let is_socket = reply[TYPE_AT..].starts_with(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    // Without such a connection, the kernel reports a listener on the client's port.
    let is_connection = reply[PORTS_AT..].starts_with(&ports(client, server));
    // A closed socket has no inode. It can show uid 0 even if another user opened it.
    let is_open = number(INODE_AT)? != 0;
    if is_socket && is_connection && is_open {
        number(UID_AT)
    } else {
        None
    }
}

fn request(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    let is_ipv4 = client.ip().to_canonical().is_ipv4();
    let family = if is_ipv4 {
        libc::AF_INET
    } else {
        libc::AF_INET6
    };
    let mut request: Vec<u8> = Vec::new();
    request.extend(REQUEST_BYTES.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
    request.extend([0u8; 8]); // sequence number and port id
    request.extend([family as u8, libc::IPPROTO_TCP as u8, 0, 0]);
    request.extend([u8::MAX; 4]); // all TCP states
    request.extend(ports(client, server));
    request.extend(padded(client.ip()));
    request.extend(padded(server.ip()));
    request.extend(LOOPBACK_INTERFACE.to_ne_bytes());
    request.extend([u8::MAX; 8]); // INET_DIAG_NOCOOKIE
    request
}

fn ports(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    [client.port().to_be_bytes(), server.port().to_be_bytes()].concat()
}

/// Returns an address in 16 bytes, of which IPv4 uses the first four.
fn padded(ip: IpAddr) -> [u8; 16] {
    match ip.to_canonical() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

/// Returns true if this process is in a user namespace that shows all foreign users as `uid`.
fn stands_for_unmapped_users(uid: u32) -> bool {
    let setting = read_to_string("/proc/sys/kernel/overflowuid").unwrap_or_default();
    let overflow_uid = setting.trim().parse::<u32>().unwrap_or(OVERFLOW_UID);
    if uid != overflow_uid {
        return false;
    }
    let map = read_to_string("/proc/self/uid_map").unwrap_or_default();
    let maps_all_users = map.split_whitespace().eq(["0", "0", "4294967295"]);
    !maps_all_users
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Shutdown, TcpListener, TcpStream};

    #[test]
    fn socket_has_a_user_until_its_program_closes_it() {
        let own = rustix::process::geteuid().as_raw();
        for (listen, connect) in [
            ("127.0.0.1:0", "127.0.0.1"),
            ("127.0.0.1:0", "::ffff:127.0.0.1"),
            ("[::1]:0", "::1"),
        ] {
            if connect.contains(':') && TcpListener::bind("[::1]:0").is_err() {
                eprintln!("SKIPPED: no IPv6 on loopback");
                continue;
            }
            let listener = TcpListener::bind(listen).unwrap();
            let port = listener.local_addr().unwrap().port();
            let server = SocketAddr::new(connect.parse().unwrap(), port);
            let stream = TcpStream::connect(server).unwrap();
            let client = stream.local_addr().unwrap();
            assert_eq!(socket_uid(client, server), Some(own), "{connect}");
            assert_eq!(socket_user(client, server), SocketUser::Trusted);

            stream.shutdown(Shutdown::Write).unwrap();
            assert_eq!(socket_uid(client, server), Some(own), "{connect}");
            drop(stream);
            assert_eq!(socket_user(client, server), SocketUser::Unknown);
        }
    }

    #[test]
    fn listener_on_the_port_of_a_client_is_not_that_client() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = listener.local_addr().unwrap();
        let server = SocketAddr::new(client.ip(), 1);
        assert_eq!(socket_user(client, server), SocketUser::Unknown);
        assert_eq!(socket_user(server, client), SocketUser::Unknown);
    }
}
