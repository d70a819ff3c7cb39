//! Unix domain sockets, restricted to the local user.

use std::fs::{Permissions, set_permissions};
use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::net::{UnixListener, UnixSocket, UnixStream};

use super::{Listener, Stream};

/// Only the owner may connect.
const MODE: u32 = 0o600;
const BACKLOG: u32 = 16;

/// Listens on `path`, which must not exist, accepting only this user's processes. Must be called
/// within tokio. The socket file remains after the listener is dropped.
///
/// # Errors
///
/// Returns operating system errors; `InvalidInput` if the path exceeds about 100 bytes.
pub fn bind_unix(path: &Path) -> io::Result<Box<dyn Listener>> {
    let socket = UnixSocket::new_stream()?;
    socket.bind(path)?;
    // Restrict the mode before listening, so that no client can connect under the umask's
    // permissions.
    set_permissions(path, Permissions::from_mode(MODE))?;
    Ok(Box::new(UnixSocketListener(socket.listen(BACKLOG)?)))
}

/// Connects to the socket at `path`. Must be polled within tokio.
///
/// # Errors
///
/// Returns `NotFound` if the socket does not exist, and `ConnectionRefused` if it has no listener.
pub async fn connect_unix(path: &Path) -> io::Result<Box<dyn Stream>> {
    Ok(Box::new(UnixSocketStream(UnixStream::connect(path).await?)))
}

/// Unix sockets have no `SocketAddr`.
fn placeholder_address() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))
}

struct UnixSocketListener(UnixListener);

impl Listener for UnixSocketListener {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(placeholder_address())
    }

    fn poll_accept(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<(Box<dyn Stream>, SocketAddr)>> {
        let (stream, _) = ready!(self.0.poll_accept(context))?;
        Poll::Ready(Ok((Box::new(UnixSocketStream(stream)), placeholder_address())))
    }
}

struct UnixSocketStream(UnixStream);

impl Stream for UnixSocketStream {
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut BytesMut,
        max: usize,
    ) -> Poll<io::Result<usize>> {
        buffer.reserve(max.min(4096));
        let mut limited = buffer.limit(max);
        std::pin::pin!(self.0.read_buf(&mut limited)).poll(context)
    }

    fn poll_write(&mut self, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_shutdown(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
