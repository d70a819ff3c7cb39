//! Free ports for the nodes that this program starts as child processes.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{AddressFamily, SocketType, bind, getsockname, socket, sockopt};

/// `N` distinct free ports. On Linux, no socket gets one of them by chance while this exists.
#[derive(Debug)]
pub(crate) struct ReservedPorts<const N: usize> {
    /// They differ only in their ports, because macOS has no loopback address other than 127.0.0.1.
    pub(crate) addresses: [SocketAddr; N],
    /// Bound but not listening, which lets a node with `SO_REUSEADDR` listen on the same port.
    _sockets: Vec<OwnedFd>,
}

impl<const N: usize> ReservedPorts<N> {
    pub(crate) fn new() -> io::Result<Self> {
        let mut addresses = [SocketAddr::from((Ipv4Addr::LOCALHOST, 0)); N];
        let mut sockets = Vec::new();
        for address in &mut addresses {
            let socket = socket(AddressFamily::INET, SocketType::STREAM, None)?;
            fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
            sockopt::set_socket_reuseaddr(&socket, true)?;
            bind(&socket, &*address)?;
            *address = getsockname(&socket)?.try_into()?;
            sockets.push(socket);
        }
        // Other systems do not let two sockets share an address.
        if !cfg!(target_os = "linux") {
            sockets.clear();
        }
        Ok(ReservedPorts { addresses, _sockets: sockets })
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use helenus_platform::net::TokioNetwork;

    use super::*;

    #[test]
    fn only_a_node_can_take_a_reserved_port() {
        let ports = ReservedPorts::<2>::new().unwrap();
        assert_ne!(ports.addresses[0], ports.addresses[1]);
        for address in ports.addresses {
            let other = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
            assert_eq!(bind(&other, &address), Err(rustix::io::Errno::ADDRINUSE));
            TokioNetwork::check_available(address).unwrap();
        }
    }
}
