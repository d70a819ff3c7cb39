//! Lets other processes on the machine query an embedded database.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Mutex, MutexGuard, PoisonError};

use helenus_platform::net::TokioNetwork;
use helenus_platform::runtime::{BoxFuture, block_on};

use crate::error::{Error, ErrorKind, Result};
use crate::session::Session;

/// The futures that stop a node's servers. A program that never listens thus links no server.
#[derive(Default)]
pub(super) struct Listeners(Mutex<Vec<BoxFuture<'static, ()>>>);

impl Listeners {
    fn lock(&self) -> MutexGuard<'_, Vec<BoxFuture<'static, ()>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) async fn stop(&self) {
        let stops = std::mem::take(&mut *self.lock());
        for stop in stops {
            stop.await;
        }
    }
}

impl Session {
    /// Lets other processes, such as `helenus shell`, query this embedded database until it is closed.
    ///
    /// Listens on `port` of 127.0.0.1, or on a free port if that is 0, and returns the address.
    /// **Every user of the machine can then read and change the data,** unless the
    /// [configuration](crate::SessionBuilder::config) enables authentication.
    ///
    /// ```
    /// # helenus_driver::doc(|session| async move {
    /// let address = session.listen(0).await?;
    /// println!("to look at the data, run: helenus shell {address}");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InUse`] if the port is taken, or [`ErrorKind::Invalid`] if the session is
    /// connected to a cluster.
    pub async fn listen(&self, port: u16) -> Result<SocketAddr> {
        let not_embedded = || {
            let message = "only an embedded database can listen; connect to the cluster instead";
            Error::new(ErrorKind::Invalid, message)
        };
        let embedded = self.as_embedded().ok_or_else(not_embedded)?;
        let owned = embedded.owned_node.as_ref().ok_or_else(not_embedded)?;
        embedded.check_open()?;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let serve = owned.runtime.with_context(owned.node.serve(&TokioNetwork, address));
        let server = serve.await.map_err(|error| {
            let is_taken = error.kind() == io::ErrorKind::AddrInUse;
            let kind = if is_taken { ErrorKind::InUse } else { ErrorKind::Failed };
            let message = format!("cannot listen on {address}: {error}; choose another port, or 0");
            Error::with_source(kind, message, error)
        })?;
        let address = server.address();
        owned.listeners.lock().push(Box::pin(async move { server.stop().await }));
        if let Err(closed) = embedded.check_open() {
            // A clone has closed the database in the meantime.
            owned.listeners.stop().await;
            return Err(closed);
        }
        Ok(address)
    }
}

impl crate::blocking::Session {
    /// Blocking version of [`Session::listen`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as the async version.
    pub fn listen(&self, port: u16) -> Result<SocketAddr> {
        block_on(self.session.listen(port))
    }
}
