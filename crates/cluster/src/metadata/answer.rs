//! What other members ask of this one's metadata, and who is not answered.

use super::group::Input;
use super::{Inner, STOPPED, apply, propose};
use crate::raft::NodeId;
use crate::transport::{Reply, Request, RequestBody};

impl Inner {
    pub(super) async fn answer(&self, peer: Option<NodeId>, request: Request) -> Reply {
        let own = self.host_id;
        let refuse = |sentence: &str| Reply::Refused(sentence.to_owned());
        if request.to != NodeId::default() && request.to != own {
            return refuse("another node has this address now");
        }
        if peer.is_some_and(|peer| peer != request.from) {
            return refuse("the sender is not who it says it is");
        }
        let joins = matches!(request.body, RequestBody::Join(_));
        if request.cluster_id != self.cluster_id && !joins {
            return refuse("the sender belongs to another cluster");
        }
        let from = request.from;
        self.note_address(from, request.from_address);
        if self.state.load().members.has_left(&from) {
            return Reply::Left;
        }
        match request.body {
            RequestBody::Join(member) => match self.take_in(request.cluster_id, member).await {
                Ok(reply) => reply,
                Err(error) => Reply::Refused(error.message),
            },
            RequestBody::Raft(message) => {
                if let Err(error) = apply::check_readable(&message) {
                    return Reply::Refused(error.message);
                }
                let input = |reply| Input::Message { from, message, reply: Some(reply) };
                self.ask(input).await.map_or_else(|| refuse(STOPPED), Reply::Raft)
            }
            RequestBody::Propose { base, config, payload } => {
                let input = |reply| Input::Propose { base, config, payload, reply };
                // Who does not take part any more leads nobody: the proposer looks for who does.
                self.ask(input).await.unwrap_or(Reply::Elsewhere(None))
            }
            RequestBody::Await { version } => {
                Reply::Applied(self.reached(version, propose::AGREEMENT_TIMEOUT).await)
            }
        }
    }
}
