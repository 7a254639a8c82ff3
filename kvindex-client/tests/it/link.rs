//! A TCP proxy in front of a real node that can cut, stall or delay connections.

use std::net::SocketAddr;
use std::time::Duration;

use kvindex_testkit::{ReservedPort, wait};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// State of the proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    Open,
    /// Data from the node is delayed by this time.
    Slow(Duration),
    /// Connections are accepted, but no data arrives, as with a stopped process.
    Held,
    /// Connections are closed and new ones refused, as with a killed process.
    Cut,
}

/// A proxy port in front of a node.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) address: SocketAddr,
    way: watch::Sender<Way>,
    _port: ReservedPort,
}

impl Link {
    pub(crate) fn to(node: SocketAddr) -> Self {
        let port = ReservedPort::new().unwrap();
        let address = port.address();
        let listener = kvindex_net::listen(address).unwrap();
        let (way, changes) = watch::channel(Way::Open);
        tokio::spawn(listen(listener, node, changes));
        Self {
            address,
            way,
            _port: port,
        }
    }

    pub(crate) fn set(&self, way: Way) {
        self.way.send_replace(way);
    }

    /// Like [`Link::set`], and waits until the port accepts or refuses connections accordingly.
    pub(crate) async fn set_and_wait(&self, way: Way) {
        self.set(way);
        wait::until(format!("the link is {way:?}"), async || {
            TcpStream::connect(self.address).await.is_err() == (way == Way::Cut)
        })
        .await;
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}

async fn listen(mut listener: TcpListener, node: SocketAddr, mut way: watch::Receiver<Way>) {
    let address = listener.local_addr().unwrap();
    loop {
        if *way.borrow_and_update() == Way::Cut {
            drop(listener);
            if way.wait_for(|way| *way != Way::Cut).await.is_err() {
                return;
            }
            listener = TcpListener::bind(address).await.unwrap();
        }
        tokio::select! {
            accepted = listener.accept() => {
                let (near, _) = accepted.unwrap();
                let mut cut = way.clone();
                let way = way.clone();
                tokio::spawn(async move {
                    tokio::select! {
                        () = carry(near, node, way) => {}
                        _ = cut.wait_for(|way| *way == Way::Cut) => {}
                    }
                });
            }
            changed = way.changed() => if changed.is_err() { return },
        }
    }
}

async fn carry(mut near: TcpStream, node: SocketAddr, mut way: watch::Receiver<Way>) {
    let Ok(mut far) = TcpStream::connect(node).await else {
        return;
    };
    let _ = (near.set_nodelay(true), far.set_nodelay(true));
    let (mut from_near, mut to_near) = near.split();
    let (mut from_far, mut to_far) = far.split();
    let back = async {
        let mut bytes = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from_far.read(&mut bytes).await {
            let now = *way.borrow_and_update();
            match now {
                Way::Slow(by) => tokio::time::sleep(by).await,
                Way::Held if way.wait_for(|way| *way != Way::Held).await.is_err() => return,
                _ => {}
            }
            if to_near.write_all(&bytes[..count]).await.is_err() {
                return;
            }
        }
    };
    // When either side closes, close both.
    tokio::select! {
        _ = tokio::io::copy(&mut from_near, &mut to_far) => {}
        () = back => {}
    }
}
