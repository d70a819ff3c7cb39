//! Metadata requests over internode messaging: the `Join` verb until this node belongs to a
//! cluster, and `Metadata` afterwards.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use helenus_platform::runtime::BoxFuture;

use super::transport::{MemberAddress, MetadataTransport, TransportError, is_join};
use helenus_internode::{Internode, Request, Target, Verb};

/// Longer than any caller's own timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A [`MetadataTransport`] that uses the node's internode connections.
#[derive(Debug)]
pub struct InternodeTransport(pub Arc<Internode>);

impl MetadataTransport for InternodeTransport {
    fn call(
        &self,
        to: MemberAddress,
        request: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, TransportError>> {
        let MemberAddress { host_id, address } = to;
        let verb = if is_join(&request) { Verb::Join } else { Verb::Metadata };
        let deadline = self.0.deadline(REQUEST_TIMEOUT);
        let request = Request { verb, payload: request, deadline, trace: None };
        let response = self.0.request(&Target { address, host_id }, request);
        Box::pin(async move { response.await.map_err(|error| TransportError(error.to_string())) })
    }
}
