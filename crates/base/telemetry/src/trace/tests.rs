//! Tests of sampling, retention, export and their bounds.

use helenus_platform::clock::ManualClock;
use helenus_platform::random::SeededRandom;

use super::*;

const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

fn new_tracer() -> (Tracer, Arc<ManualClock>) {
    let clock = Arc::new(ManualClock::new(7));
    (Tracer::new(clock.clone(), Arc::new(SeededRandom::new(1)), &Registry::new()), clock)
}

/// Enables an exporter that accepts `capacity` spans, and returns a function that takes them.
fn collect_spans(tracer: &Tracer, capacity: usize) -> impl Fn() -> Vec<SpanData> + use<> {
    let (sender, receiver) = std::sync::mpsc::sync_channel(capacity);
    tracer.enable_export(move |span| sender.try_send(span).is_ok());
    move || receiver.try_iter().collect()
}

fn begin_retained(tracer: &Tracer, number: usize, query: &str) -> Span {
    let root = tracer.begin((number as u128).to_be_bytes(), None, "QUERY");
    let request = TracedRequest {
        command: "QUERY",
        description: "Execute CQL3 query",
        parameters: BTreeMap::from([("query".to_owned(), query.to_owned())]),
        client: IpAddr::from([127, 0, 0, 1]),
    };
    tracer.retain(root.trace(), request);
    root
}

#[test]
fn retained_traces_are_bounded_in_number_and_size() {
    let (tracer, _) = new_tracer();
    let root = begin_retained(&tracer, 0, &"ü".repeat(10_000));
    let first = root.trace().clone();
    assert!(first.request().unwrap().parameters["query"].capacity() < TEXT_BYTES_MAX + 8);
    for index in 0..EVENTS_MAX + 10 {
        root.child("step", SpanKind::Internal).event(format!("{index} {}", "x".repeat(5000)));
    }
    assert_eq!(first.duration(), None);
    root.end();
    let (events, spans) = (first.events(), first.spans());
    assert_eq!((events.len(), spans.len()), (EVENTS_MAX + 1, SPANS_MAX + 1));
    assert_eq!(events[EVENTS_MAX].activity, "10 more events were dropped");
    assert_eq!(spans[SPANS_MAX].name, "QUERY");
    assert!(events.iter().all(|event| event.activity.capacity() < TEXT_BYTES_MAX + 8));
    (1..=SESSIONS_MAX).for_each(|number| drop(begin_retained(&tracer, number, "x")));
    assert_eq!(tracer.traces().len(), SESSIONS_MAX);
    assert!(!tracer.traces().iter().any(|trace| Arc::ptr_eq(trace, &first)));
}

#[test]
fn spans_continue_the_clients_trace_across_nodes() {
    let ((coordinator, clock), (replica, _)) = (new_tracer(), new_tracer());
    let coordinator_spans = collect_spans(&coordinator, 8);
    let replica_spans = collect_spans(&replica, 8);
    let parent = TraceParent::parse(TRACEPARENT.as_bytes()).unwrap();
    let root = coordinator.begin([1; 16], Some(&parent), "QUERY");
    let call = root.child("send", SpanKind::Client);
    drop(replica.continue_trace(&call.context(), "serve".to_owned()));
    clock.advance(Duration::from_micros(250));
    drop(call);
    root.wait_for_commit_log(9);
    clock.advance(Duration::from_micros(50));
    root.end();
    drop(root);

    let [call, wait, root] = <[SpanData; 3]>::try_from(coordinator_spans()).unwrap();
    let [serve] = <[SpanData; 1]>::try_from(replica_spans()).unwrap();
    assert_eq!([&call, &wait, &root].map(|span| span.duration.as_micros()), [250, 50, 300]);
    let parents = [&root, &call, &wait, &serve].map(|span| span.parent_id.unwrap());
    assert_eq!(parents, [parent.span_id, root.id, root.id, call.id]);
    assert_eq!([root.trace_id, serve.trace_id], [parent.trace_id; 2]);
    assert!(coordinator.traces().is_empty() && replica.traces().is_empty());
}

#[test]
fn private_events_are_retained_but_not_exported() {
    let (tracer, _) = new_tracer();
    let exported = collect_spans(&tracer, 8);
    let root = begin_retained(&tracer, 1, "secret");
    root.private_event(|| "secret".to_owned());
    root.event("public");
    root.end();
    assert_eq!(root.trace().events().len(), 2);
    let spans = format!("{:?} {:?}", exported(), root.trace().spans());
    assert!(spans.contains("public") && !spans.contains("secret"), "{spans}");
}

#[test]
fn full_export_queue_drops_and_counts_spans() {
    let (tracer, _) = new_tracer();
    let exported = collect_spans(&tracer, 8);
    (0..13).for_each(|_| drop(tracer.begin([1; 16], None, "QUERY")));
    assert_eq!((exported().len(), tracer.services.dropped.get()), (8, 5));
}

#[test]
fn replica_traces_are_reused_and_bounded() {
    let ((coordinator, _), (replica, _)) = (new_tracer(), new_tracer());
    let serve = |number| {
        let context = begin_retained(&coordinator, number, "x").context();
        replica.continue_trace(&context, String::new()).trace().clone()
    };
    assert!(Arc::ptr_eq(&serve(0), &serve(0)));
    (1..=SESSIONS_MAX).for_each(|number| drop(serve(number)));
    assert_eq!(replica.traces().len(), SESSIONS_MAX);
    assert!(replica.traces().iter().all(|trace| trace.request().is_none()));
}

#[test]
fn sampling_follows_the_parent_or_else_the_probability() {
    let (tracer, _) = new_tracer();
    let sampled = |parent| (0..100_000).filter(|_| tracer.should_sample(parent)).count();
    let parent = TraceParent::parse(TRACEPARENT.as_bytes()).unwrap();
    assert_eq!(sampled(Some(&parent)), 0, "the trace would have no destination");
    tracer.enable_export(|_| true);
    assert_eq!((sampled(Some(&parent)), sampled(None)), (100_000, 0));
    tracer.set_probability(0.01);
    assert!((700..1300).contains(&sampled(None)));
    tracer.set_probability(1.0);
    let unsampled = TraceParent { is_sampled: false, ..parent };
    assert_eq!((sampled(Some(&unsampled)), sampled(None)), (0, 100_000));
}

#[test]
fn malformed_traceparents_are_ignored() {
    let parse = |text: &str| TraceParent::parse(text.as_bytes());
    assert_eq!(parse(TRACEPARENT).unwrap().span_id, 0xb7ad_6b71_6920_3331);
    assert!(parse(&format!("01{}-future", &TRACEPARENT[2..])).is_some());
    assert!((0..TRACEPARENT.len()).all(|end| parse(&TRACEPARENT[..end]).is_none()));
    for text in [
        format!("{TRACEPARENT}-extra"),
        TRACEPARENT.to_uppercase(),
        TRACEPARENT.replacen("00", "ff", 1),
        TRACEPARENT.replace("b7ad6b7169203331", "0000000000000000"),
        TRACEPARENT.replace("0af7651916cd43dd8448eb211c80319c", &"0".repeat(32)),
    ] {
        assert_eq!(parse(&text), None, "{text}");
    }
}
