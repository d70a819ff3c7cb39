//! Validation and dispatch of metadata requests from other members.

use helenus_common::HostId;

use super::raft_driver::Input;
use super::{Inner, STOPPING_MESSAGE, apply, propose};
use crate::transport::{Request, RequestBody, Response};

impl Inner {
    pub(super) async fn handle_request(&self, peer: Option<HostId>, request: Request) -> Response {
        let local_id = self.host_id;
        let reject = |reason: &str| Response::Rejected(reason.to_owned());
        if request.to != HostId::NIL && request.to != local_id {
            return reject("this address now belongs to a different node");
        }
        if peer.is_some_and(|peer| peer != request.from) {
            return reject("the sender's host id does not match its connection");
        }
        let is_join = matches!(request.body, RequestBody::Join(_));
        if request.cluster_id != self.cluster_id && !is_join {
            return reject("the sender belongs to another cluster");
        }
        let from = request.from;
        self.update_address(from, request.from_address);
        if self.state.load().members.has_left(&from) {
            return Response::Left;
        }
        match request.body {
            RequestBody::Join(member) => match self.register(request.cluster_id, member).await {
                Ok(reply) => reply,
                Err(error) => Response::Rejected(error.message),
            },
            RequestBody::Raft(message) => {
                if let Err(error) = apply::check_decodable(&message) {
                    return Response::Rejected(error.message);
                }
                let input = |reply| Input::Message { from, message, reply: Some(reply) };
                self.call_driver(input)
                    .await
                    .map_or_else(|| reject(STOPPING_MESSAGE), Response::Raft)
            }
            RequestBody::Propose { base, config, payload } => {
                let input = |reply| Input::Propose { base, config, payload, reply };
                // A stopped driver is not the leader: make the proposer look for the current one.
                self.call_driver(input).await.unwrap_or(Response::NotLeader(None))
            }
            RequestBody::AwaitEpoch { epoch } => {
                Response::Applied(self.wait_for_epoch(epoch, propose::AGREEMENT_TIMEOUT).await)
            }
        }
    }
}
