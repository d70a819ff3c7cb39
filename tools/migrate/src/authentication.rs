//! Keeps the rows of a source that requires a login out of a target that does not.
//!
//! Each cluster is tried with an anonymous connection. Its settings would need a permission to
//! read, and a transitional authenticator asks for a login just like one that enforces it.

use std::io::ErrorKind::ConnectionRefused;
use std::sync::Arc;

use helenus_client::terminal::{ConnectionArgs, Host, outln};
use helenus_client::{ClientError, ConnectOptions, Pool, PoolError, PoolOptions};
use helenus_platform::runtime::Runtime;

use super::session::{RESPONSE_TIMEOUT, Side};
use super::{MigrateError, MigrateOptions, Result};

const WEAKER: &str = "the source requires a login, but the target serves anonymous clients";

/// Compares the clusters, both of which have accepted the credentials of `options`. Returns
/// whether `--check` must fail once it has reported everything else.
///
/// # Errors
///
/// [`MigrateError::WeakerAuthentication`] for the steps that write to the target.
pub(super) async fn check(options: &MigrateOptions, runtime: Arc<dyn Runtime>) -> Result<bool> {
    if options.verify {
        return Ok(false);
    }
    let source = options.source.to_connection_args();
    let is_weaker = requires_login(Side::Source, &options.from, &source, &runtime).await?
        && !requires_login(Side::Target, &options.to, &options.target, &runtime).await?;
    if !is_weaker {
        return Ok(false);
    }
    if options.allow_weaker_authentication {
        outln!("note: {WEAKER}");
        return Ok(false);
    }
    if !options.check {
        return Err(MigrateError::WeakerAuthentication);
    }
    outln!("unsafe: {WEAKER}");
    Ok(true)
}

/// Returns whether `host` refuses a client that has neither a password nor a certificate.
async fn requires_login(
    side: Side,
    host: &Host,
    args: &ConnectionArgs,
    runtime: &Arc<dyn Runtime>,
) -> Result<bool> {
    let has_certificate = args.cert_file.is_some();
    if args.username.is_none() && !has_certificate {
        return Ok(false);
    }
    let anonymous = ConnectionArgs {
        tls: args.tls || has_certificate,
        ca_file: args.ca_file.clone(),
        ..ConnectionArgs::default()
    };
    let node = anonymous.endpoint(host).map_err(|error| side.error(error))?.into_contact_point();
    let options = PoolOptions {
        handshake: ConnectOptions::default(),
        version_min: None,
        connect_timeout: RESPONSE_TIMEOUT,
        request_timeout: RESPONSE_TIMEOUT,
    };
    match Pool::new(runtime.clone(), vec![node], options).warm_up().await {
        Ok(()) => Ok(false),
        Err(PoolError::Connect(_, cause)) if is_refusal(&cause, has_certificate) => Ok(true),
        Err(error) => Err(MigrateError::UnknownAuthentication(Box::new(side.error(error)))),
    }
}

fn is_refusal(error: &ClientError, has_certificate: bool) -> bool {
    match error {
        ClientError::AuthenticationRequired => true,
        // A node that wants a certificate ends the connection, and its TLS alert may be lost.
        ClientError::Connect(_, cause) => has_certificate && cause.kind() != ConnectionRefused,
        ClientError::Io(_) | ClientError::Closed => has_certificate,
        _ => false,
    }
}
