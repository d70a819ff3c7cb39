//! Ports that are bound before the node starts.
//!
//! A node advertises the ports of its configuration, so it must know them when it starts. Each
//! listener stays open from the choice of its port, so that no other process can take the port.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};

use helenus_platform::net::{Listener, Network, Stream, TokioNetwork};
use helenus_platform::runtime::BoxFuture;
use parking_lot::Mutex;

/// The real network, on which binding a reserved address returns the listener that reserves it.
#[derive(Default)]
pub(crate) struct BoundPorts(Mutex<BTreeMap<SocketAddr, Box<dyn Listener>>>);

impl BoundPorts {
    /// Listens on `address` and returns the port, which the operating system chooses if it is 0.
    ///
    /// # Errors
    ///
    /// Fails like [`Network::bind`].
    pub(crate) async fn reserve(&self, address: SocketAddr) -> io::Result<u16> {
        let listener = TokioNetwork.bind(address).await?;
        let address = listener.local_addr()?;
        self.0.lock().insert(address, listener);
        Ok(address.port())
    }
}

impl Network for BoundPorts {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        match self.0.lock().remove(&address) {
            Some(listener) => Box::pin(std::future::ready(Ok(listener))),
            None => TokioNetwork.bind(address),
        }
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Stream>>> {
        TokioNetwork.connect(address)
    }

    fn has_address(&self, ip: IpAddr) -> bool {
        TokioNetwork.has_address(ip)
    }
}
