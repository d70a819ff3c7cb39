//! Typed requests: decoding, failures, added fields and feature levels.

use std::sync::atomic::AtomicU32;

use minicbor::{Decode, Encode};

use super::*;
use crate::BASE_LEVEL;

#[derive(Encode, Decode)]
struct Halve(#[n(0)] u32);

impl Rpc for Halve {
    const VERB: Verb = Verb::Aggregate;
    const FEATURE_LEVEL: u32 = BASE_LEVEL + 1;
    type Response = u32;
}

const ODD: u16 = Failure::FIRST_VERB_CODE + 9;

async fn call<R>(node: &TestNode, request: R) -> Result<u32, RequestError>
where
    R: Rpc<Response = u32> + Payload,
{
    let deadline = node.internode.deadline(Duration::from_secs(2));
    node.internode.call(&target(2), request, deadline, None).await
}

fn failure_code(result: Result<u32, RequestError>) -> u16 {
    let Err(RequestError::Failed(failure)) = result else { panic!("{result:?}") };
    failure.code
}

#[test]
fn handler_receives_only_requests_that_decode() {
    let fixture = Fixture::new(1);
    let env = fixture.clone();
    fixture.run(async move {
        let verbs = Arc::new(VerbRegistry::default());
        verbs.serve(|Halve(number), caller, responder| {
            assert_eq!(caller.peer.host_id, identity(1).host_id);
            if number % 2 == 1 {
                return Err(Failure::new(ODD, "odd"));
            }
            if number < 100 {
                return responder.respond(number / 2);
            }
            responder.defer(async move { Ok(number / 2) })
        });
        let server = env.unbound_node(identity(2), Limits::default(), TestHandler::echo());
        server.internode.listen(address(2), verbs).await.unwrap();
        let client = env.node(1).await;
        client.internode.set_feature_level_source(|| Halve::FEATURE_LEVEL);

        assert_eq!(call(&client, Halve(8)).await, Ok(4));
        assert_eq!(call(&client, Encoded::new(Halve(800))).await, Ok(400));
        assert_eq!(failure_code(call(&client, Halve(7)).await), ODD);
        let with_new_field = Encoded::<Halve>::from_bytes((8, true).into_payload());
        assert_eq!(call(&client, with_new_field).await, Ok(4));
        let garbage = Encoded::<Halve>::from_bytes("garbage");
        assert_eq!(failure_code(call(&client, garbage).await), Failure::MALFORMED);
    });
}

#[test]
fn request_is_not_sent_below_its_feature_level() {
    let fixture = Fixture::new(2);
    let env = fixture.clone();
    fixture.run(async move {
        let client = env.node(1).await;
        let server = env.node(2).await;
        let unsupported = RequestError::Unsupported {
            verb: Halve::VERB,
            required_level: Halve::FEATURE_LEVEL,
            cluster_level: BASE_LEVEL,
        };
        assert_eq!(call(&client, Halve(8)).await, Err(unsupported.clone()));

        let level = Arc::new(AtomicU32::new(BASE_LEVEL));
        let source = level.clone();
        client.internode.set_feature_level_source(move || source.load(Ordering::SeqCst));
        assert_eq!(call(&client, Halve(8)).await, Err(unsupported.clone()));
        assert_eq!(client.internode.send(&target(2), Halve(8)), Err(unsupported));
        assert!(client.internode.connections().is_empty());

        level.store(Halve::FEATURE_LEVEL, Ordering::SeqCst);
        // The server echoes the request, which is not a valid response.
        let result = call(&client, Halve(8)).await;
        assert!(matches!(result, Err(RequestError::MalformedResponse(_))), "{result:?}");
        assert_eq!(server.handler.received().len(), 1);
    });
}

#[test]
fn tokens_select_connections_and_keep_their_order() {
    let fixture = Fixture::new(3);
    let env = fixture.clone();
    fixture.run(async move {
        let limits = Limits { connections_per_peer: 4, ..Limits::default() };
        let client = env.unbound_node(identity(1), limits, TestHandler::echo());
        client.internode.set_feature_level_source(|| Halve::FEATURE_LEVEL);
        let server = env.node(2).await;
        for number in 0..100 {
            let token = -i64::from(number % 10);
            let message = Encoded::<Halve>::from_bytes(vec![number]).with_token(token);
            client.internode.send(&target(2), message).unwrap();
        }
        env.sleep(500).await;
        assert_eq!(client.internode.connections().len(), 4);
        let payloads = server.handler.payloads();
        for first in 0..10 {
            let received = payloads.iter().map(|payload| payload[0]);
            assert!(received.filter(|number| number % 10 == first).eq((first..100).step_by(10)));
        }
    });
}

#[test]
fn connections_to_a_peer_share_its_queue() {
    let fixture = Fixture::new(3);
    let env = fixture.clone();
    fixture.run(async move {
        let limits = Limits { connections_per_peer: 4, queue_bytes: 100_000, ..Limits::default() };
        let client = env.unbound_node(identity(1), limits, TestHandler::echo());
        client.internode.set_feature_level_source(|| Halve::FEATURE_LEVEL);
        let _server = env.node(2).await;
        for token_count in [1, 4] {
            let mut accepted = 0;
            for number in 0..40 {
                let message = Encoded::<Halve>::from_bytes(vec![0; 10_000]);
                let message = message.with_token(number % token_count);
                if client.internode.send(&target(2), message).is_ok() {
                    accepted += 1;
                }
            }
            assert_eq!(accepted, 9);
            env.sleep(500).await;
        }
    });
}
