//! Unit tests of the Raft state machine. Group behavior under faults is tested in
//! `tests/simulation/sim/tests/it/metadata`.

use helenus_gossip::HostId;
use helenus_platform::encoding;
use helenus_platform::random::{Random, SeededRandom};

use super::*;

fn id(number: u8) -> HostId {
    HostId([number; 16])
}

fn config(voters: &[u8], learners: &[u8]) -> Config {
    let id_set = |ids: &[u8]| ids.iter().copied().map(id).collect();
    Config { voters: id_set(voters), learners: id_set(learners) }
}

fn member(number: u8, config: Config) -> Raft {
    let log = Log::new(0, 0, Arc::new(config));
    let random = Arc::new(SeededRandom::new(u64::from(number)));
    Raft::new(
        id(number),
        RaftTimeouts::default(),
        random,
        HardState::default(),
        log,
        0,
        Duration::ZERO,
    )
}

fn persist(raft: &mut Raft, now: Duration) -> Unpersisted {
    let unpersisted = raft.take_unpersisted();
    raft.on_persisted(now);
    unpersisted
}

fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Delivers messages and responses until none remain.
fn deliver_all(members: &mut BTreeMap<HostId, Raft>, now: Duration) {
    loop {
        let mut messages = Vec::new();
        for raft in members.values_mut() {
            persist(raft, now);
            let from = raft.id;
            messages.extend(raft.take_messages().into_iter().map(|(to, m)| (from, to, m)));
        }
        if messages.is_empty() {
            return;
        }
        for (from, to, message) in messages {
            let Some(receiver) = members.get_mut(&to) else { continue };
            let reply = receiver.receive(from, message, now);
            persist(receiver, now);
            if let (Some(reply), Some(sender)) = (reply, members.get_mut(&from)) {
                assert_eq!(sender.receive(to, reply, now), None);
            }
        }
    }
}

fn group(voters: &[u8]) -> BTreeMap<HostId, Raft> {
    voters.iter().map(|number| (id(*number), member(*number, config(voters, &[])))).collect()
}

fn elect(members: &mut BTreeMap<HostId, Raft>, candidate: u8) -> Duration {
    let raft = members.get_mut(&id(candidate)).unwrap();
    let now = raft.next_tick().unwrap();
    raft.tick(now);
    deliver_all(members, now);
    assert_eq!(members[&id(candidate)].role(), Role::Leader);
    now
}

#[test]
fn sole_voter_leads_immediately_and_commits_once_persisted() {
    let mut raft = member(1, config(&[1], &[]));
    assert_eq!((raft.role(), raft.next_tick()), (Role::Leader, None));
    assert_eq!(raft.propose(0, Bytes::from("a"), None, 0, millis(1)), Ok(1));
    assert_eq!(raft.commit_index(), 0);
    let unpersisted = persist(&mut raft, millis(1));
    assert_eq!(unpersisted.hard_state, Some(HardState { term: 1, voted_for: Some(id(1)) }));
    assert_eq!((unpersisted.entries.len(), raft.commit_index()), (1, 1));
}

#[test]
fn majority_elects_and_commits() {
    let mut members = group(&[1, 2, 3]);
    let now = elect(&mut members, 2);
    let leader = members.get_mut(&id(2)).unwrap();
    assert_eq!(leader.commit_index(), 1);
    assert_eq!(leader.propose(1, Bytes::from("x"), None, 0, now), Ok(2));
    assert_eq!(leader.propose(2, Bytes::from("y"), None, 0, now), Err(ProposeError::Conflict(2)));
    assert_eq!(leader.propose(1, Bytes::from("y"), None, 0, now), Err(ProposeError::Conflict(2)));
    deliver_all(&mut members, now);
    assert!(members.values().all(|raft| raft.commit_index() == 2));
    let follower = members.get_mut(&id(1)).unwrap();
    let result = follower.propose(2, Bytes::from("z"), None, 0, now);
    assert_eq!(result, Err(ProposeError::NotLeader(Some(id(2)))));
}

#[test]
fn leader_without_majority_steps_down() {
    let mut members = group(&[1, 2, 3]);
    let now = elect(&mut members, 1);
    let mut leader = members.remove(&id(1)).unwrap();
    leader.propose(1, Bytes::from("x"), None, 0, now).unwrap();
    persist(&mut leader, now);
    assert_eq!((leader.commit_index(), leader.role()), (1, Role::Leader));
    for step in 1..40 {
        leader.tick(now + millis(100 * step));
    }
    assert_ne!(leader.role(), Role::Leader);
}

#[test]
fn votes_are_denied_while_leader_is_active() {
    let mut members = group(&[1, 2, 3]);
    let now = elect(&mut members, 1);
    let request =
        |pre_vote| Message::RequestVote { pre_vote, term: 9, last_log_index: 9, last_log_term: 9 };
    let follower = members.get_mut(&id(2)).unwrap();
    for pre_vote in [true, false] {
        let reply = follower.receive(id(3), request(pre_vote), now + millis(10)).unwrap();
        assert_eq!(reply, Message::RequestVoteResponse { pre_vote, term: 1, granted: false });
    }
    let reply = follower.receive(id(3), request(false), now + millis(3000)).unwrap();
    assert_eq!(reply, Message::RequestVoteResponse { pre_vote: false, term: 9, granted: true });
    assert_eq!(
        persist(follower, now).hard_state,
        Some(HardState { term: 9, voted_for: Some(id(3)) })
    );
    let second_reply = follower.receive(id(1), request(false), now + millis(3001)).unwrap();
    assert_eq!(
        second_reply,
        Message::RequestVoteResponse { pre_vote: false, term: 9, granted: false }
    );
}

#[test]
fn candidate_with_stale_log_is_denied() {
    let mut members = group(&[1, 2, 3]);
    let now = elect(&mut members, 1);
    let follower = members.get_mut(&id(2)).unwrap();
    let request =
        Message::RequestVote { pre_vote: false, term: 2, last_log_index: 0, last_log_term: 0 };
    let reply = follower.receive(id(3), request, now + millis(9000)).unwrap();
    assert_eq!(reply, Message::RequestVoteResponse { pre_vote: false, term: 2, granted: false });
}

#[test]
fn voters_change_one_at_a_time() {
    let mut raft = member(1, config(&[1], &[2, 3]));
    let two_new_voters = Some(config(&[1, 2, 3], &[]));
    assert_eq!(
        raft.propose(0, Bytes::new(), two_new_voters, 0, millis(0)),
        Err(ProposeError::MultipleVoterChanges)
    );
    let one_new_voter = Some(config(&[1, 2], &[3]));
    assert_eq!(raft.propose(0, Bytes::new(), one_new_voter, 0, millis(0)), Ok(1));
    persist(&mut raft, millis(0));
    // A configuration takes effect as soon as it is appended.
    assert_eq!(raft.commit_index(), 0);
    let reply = Message::AppendEntriesResponse { term: 1, success: true, index: 1 };
    raft.receive(id(2), reply, millis(1));
    assert_eq!(raft.commit_index(), 1);
}

#[test]
fn removed_leader_campaigns_until_removal_commits() {
    let mut members = group(&[1, 2]);
    let start = elect(&mut members, 1);
    let leader = members.get_mut(&id(1)).unwrap();
    let config_without_leader = config(&[2], &[]);
    leader.propose(1, Bytes::new(), Some(config_without_leader.clone()), 0, start).unwrap();
    persist(leader, start);
    // The leader crashes before sending anything, then restarts.
    let (vote, log, commit) = (leader.hard_state(), leader.log().clone(), leader.commit_index());
    let random = Arc::new(SeededRandom::new(7));
    *leader = Raft::new(id(1), RaftTimeouts::default(), random, vote, log, commit, start);
    for step in 1..100 {
        let now = start + millis(100 * step);
        members.values_mut().for_each(|raft| raft.tick(now));
        deliver_all(&mut members, now);
    }
    let survivor = &members[&id(2)];
    assert_eq!((survivor.role(), &**survivor.config()), (Role::Leader, &config_without_leader));
    assert_eq!(survivor.commit_index(), survivor.log().last_index());
    assert_ne!(members[&id(1)].role(), Role::Leader);
}

#[test]
fn conflicting_entry_is_overwritten_unless_committed() {
    let mut raft = member(2, config(&[1, 2, 3], &[]));
    let entry = |index, term, text: &'static str| Entry {
        index,
        term,
        wall_micros: 0,
        config: None,
        payload: Bytes::from_static(text.as_bytes()),
    };
    let append = |term, prev_index, prev_term, commit, entries| Message::AppendEntries {
        term,
        prev_log_index: prev_index,
        prev_log_term: prev_term,
        leader_commit: commit,
        entries,
    };
    let old_entries = vec![entry(1, 1, "a"), entry(2, 1, "b")];
    raft.receive(id(1), append(1, 0, 0, 1, old_entries), millis(0)).unwrap();
    persist(&mut raft, millis(0));
    let new_request = append(2, 1, 1, 1, vec![entry(2, 2, "c")]);
    let reply = raft.receive(id(3), new_request, millis(1)).unwrap();
    assert_eq!(reply, Message::AppendEntriesResponse { term: 2, success: true, index: 2 });
    assert_eq!(persist(&mut raft, millis(1)).entries, [entry(2, 2, "c")]);
    // Entry 1 is committed and can never be overwritten.
    raft.receive(id(3), append(2, 0, 0, 2, vec![entry(1, 2, "z")]), millis(2)).unwrap();
    assert_eq!(raft.log().get(1).unwrap().payload, "a");
    // A gap, out-of-order entries and a stale leader are all rejected.
    for invalid in [
        append(2, 7, 2, 7, vec![]),
        append(2, 2, 2, 2, vec![entry(4, 2, "x")]),
        append(2, 2, 2, 2, vec![entry(3, 9, "x")]),
        append(1, 2, 2, 2, vec![entry(3, 1, "x")]),
        // So is a leader whose log has forked below the commit index.
        append(2, 1, 2, 1, vec![]),
        append(2, 0, 0, 1, vec![entry(1, 2, "z")]),
    ] {
        let reply = raft.receive(id(3), invalid, millis(3)).unwrap();
        assert!(
            matches!(reply, Message::AppendEntriesResponse { success: false, .. }),
            "{reply:?}"
        );
    }
}

fn only_chunk(snapshot: Snapshot) -> SnapshotChunk {
    let Snapshot { index, term, config, state } = snapshot;
    SnapshotChunk { index, term, config, total_bytes: state.len() as u64, offset: 0, data: state }
}

/// Commits an entry on a sole voter, and compacts it into a snapshot of 200 bytes.
fn commit_and_compact(leader: &mut Raft, now: Duration) -> Snapshot {
    let index = leader.propose(leader.commit_index(), Bytes::new(), None, 0, now).unwrap();
    persist(leader, now);
    let state = (0..200).map(|byte: u8| byte ^ index as u8).collect();
    let snapshot = Snapshot { index, term: leader.term(), config: leader.config().clone(), state };
    leader.compact(snapshot.clone(), now);
    snapshot
}

#[test]
fn snapshot_transfer_survives_loss_duplicates_restart_and_compaction() {
    for seed in 0..50 {
        let random = SeededRandom::new(seed);
        let options = SnapshotOptions { chunk_bytes: 7, ..SnapshotOptions::default() };
        let mut leader = member(1, config(&[1], &[2])).with_snapshot(None, options);
        let mut follower = member(2, Config::default());
        let mut now = millis(10_000);
        let mut snapshot = commit_and_compact(&mut leader, now);
        leader.take_messages();
        let mut in_flight = Vec::new();
        let mut chunk_count = 0;
        while follower.commit_index() == 0 {
            now += millis(50);
            assert!(now < millis(100_000), "seed {seed}");
            leader.tick(now);
            for (to, message) in leader.take_messages() {
                if let Message::InstallSnapshot { chunk, .. } = &message {
                    assert!(chunk.data.len() <= 7);
                }
                in_flight.push((to, message));
                chunk_count += 1;
                match chunk_count {
                    10 => follower = member(2, Config::default()),
                    20 => snapshot = commit_and_compact(&mut leader, now),
                    _ => {}
                }
            }
            if in_flight.is_empty() {
                continue;
            }
            let (to, message) = in_flight.remove(random.below(in_flight.len() as u64) as usize);
            match random.below(10) {
                0 => {
                    leader.on_request_failed(&id(2), now);
                    continue;
                }
                1 => in_flight.push((to, message.clone())),
                _ => {}
            }
            if to == id(1) {
                leader.receive(id(2), message, now);
            } else {
                in_flight.push((id(1), follower.receive(id(1), message, now).unwrap()));
            }
        }
        assert_eq!(persist(&mut follower, now).snapshot, Some(snapshot), "seed {seed}");
        assert!(chunk_count < 120, "seed {seed}: {chunk_count} chunks");
    }
}

#[test]
fn invalid_or_overlong_snapshot_is_requested_again() {
    let snapshot = commit_and_compact(&mut member(1, config(&[1], &[])), millis(0));
    let options = SnapshotOptions { is_valid: |snapshot| snapshot.state[0] == 1, chunk_bytes: 1 };
    let mut follower = member(2, Config::default()).with_snapshot(None, options);
    let valid = only_chunk(snapshot);
    let invalid = SnapshotChunk { data: vec![0; 200].into(), ..valid.clone() };
    let overlong = SnapshotChunk { total_bytes: 199, ..valid.clone() };
    let mut send =
        |chunk| follower.receive(id(1), Message::InstallSnapshot { term: 1, chunk }, millis(0));
    for chunk in [invalid, overlong] {
        assert_eq!(
            send(chunk),
            Some(Message::InstallSnapshotResponse { term: 1, index: 1, offset: 0 })
        );
    }
    assert_eq!(
        send(valid),
        Some(Message::AppendEntriesResponse { term: 1, success: true, index: 1 })
    );
}

#[test]
fn compaction_keeps_one_generation_for_responsive_follower() {
    let mut leader = member(1, config(&[1], &[2]));
    commit_and_compact(&mut leader, millis(0));
    assert_eq!(leader.log().base_index(), 0);
    commit_and_compact(&mut leader, millis(0));
    assert_eq!(leader.log().base_index(), 2);
}

#[test]
fn snapshot_replaces_log_only_if_not_covered() {
    let snapshot = |index| Snapshot {
        index,
        term: 1,
        config: Arc::new(config(&[1, 2], &[])),
        state: Bytes::from_static(b"state"),
    };
    let mut raft = member(2, Config::default());
    let install = |index| Message::InstallSnapshot { term: 1, chunk: only_chunk(snapshot(index)) };
    let reply = raft.receive(id(1), install(5), millis(0)).unwrap();
    assert_eq!(reply, Message::AppendEntriesResponse { term: 1, success: true, index: 5 });
    assert_eq!(persist(&mut raft, millis(0)).snapshot, Some(snapshot(5)));
    assert_eq!(
        (raft.commit_index(), raft.log().last_index(), raft.config().voters.len()),
        (5, 5, 2)
    );
    let entries = (6..8)
        .map(|index| Entry { index, term: 1, wall_micros: 0, config: None, payload: Bytes::new() })
        .collect();
    let append = Message::AppendEntries {
        term: 1,
        prev_log_index: 5,
        prev_log_term: 1,
        leader_commit: 5,
        entries,
    };
    raft.receive(id(1), append, millis(1)).unwrap();
    persist(&mut raft, millis(1));
    raft.receive(id(1), install(6), millis(2)).unwrap();
    assert_eq!((raft.commit_index(), raft.log().last_index()), (6, 7));
    let Unpersisted { snapshot, hard_state, entries } = persist(&mut raft, millis(2));
    assert!(snapshot.is_none() && hard_state.is_none() && entries.is_empty());
}

#[test]
fn messages_round_trip_and_decoder_survives_corruption() {
    let entry = Entry {
        index: 4,
        term: 2,
        wall_micros: -1,
        config: Some(Arc::new(config(&[1, 2], &[3]))),
        payload: Bytes::from_static(b"payload"),
    };
    let state = Bytes::from_static(b"state");
    let snapshot = Snapshot { index: 9, term: 3, config: Arc::new(config(&[1], &[2])), state };
    let messages = [
        Message::RequestVote { pre_vote: true, term: 3, last_log_index: 8, last_log_term: 2 },
        Message::RequestVoteResponse { pre_vote: false, term: 3, granted: true },
        Message::AppendEntries {
            term: 3,
            prev_log_index: 3,
            prev_log_term: 2,
            leader_commit: 1,
            entries: vec![entry],
        },
        Message::AppendEntriesResponse { term: 3, success: false, index: 5 },
        Message::InstallSnapshot { term: 3, chunk: only_chunk(snapshot) },
        Message::InstallSnapshotResponse { term: 3, index: 9, offset: 2 },
    ];
    for message in messages {
        let bytes = encoding::encode(&message);
        assert_eq!(encoding::decode::<Message>(&bytes), Ok(message));
        for len in 0..bytes.len() {
            assert!(encoding::decode::<Message>(&bytes[..len]).is_err());
        }
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            drop(encoding::decode::<Message>(&corrupted));
        }
    }
    let heartbeat = |term, prev_log_index| Message::AppendEntries {
        term,
        prev_log_index,
        prev_log_term: 1,
        leader_commit: 1,
        entries: Vec::new(),
    };
    for oversized in [heartbeat(u64::MAX, 1), heartbeat(1, u64::MAX)] {
        assert!(encoding::decode::<Message>(&encoding::encode(&oversized)).is_err());
    }
}

/// Returns a message whose numbers are near those of `raft`, and sometimes the largest possible.
fn arbitrary_message(random: &SeededRandom, raft: &Raft) -> Message {
    let near = |own: u64| match random.below(100) {
        0 => u64::MAX,
        1..10 => random.below(own + 1),
        _ => (own + random.below(4)).saturating_sub(2),
    };
    let (term, index) = (near(raft.term() + 1), near(raft.log().last_index() + 1));
    let log_term = near(raft.log().last_term() + 1);
    let flag = || random.next_bool(0.6);
    let any_config = || {
        let voters: &[u8] = [&[1, 2, 3][..], &[1, 2], &[2, 3], &[1]][random.below(4) as usize];
        Arc::new(config(voters, &[4]))
    };
    let entry = |offset| Entry {
        index: index.wrapping_add(offset),
        term: if flag() { term } else { log_term },
        wall_micros: 0,
        config: random.next_bool(0.1).then(any_config),
        payload: Bytes::new(),
    };
    match random.below(8) {
        0 => Message::RequestVote {
            pre_vote: flag(),
            term,
            last_log_index: index,
            last_log_term: log_term,
        },
        1..3 => Message::RequestVoteResponse { pre_vote: flag(), term, granted: flag() },
        3..5 => Message::AppendEntries {
            term,
            prev_log_index: index,
            prev_log_term: log_term,
            leader_commit: near(index.min(1 << 20)),
            entries: (1..=random.below(3)).map(entry).collect(),
        },
        5 => Message::AppendEntriesResponse { term, success: flag(), index },
        6 => Message::InstallSnapshotResponse { term, index, offset: near(1) },
        _ => {
            let (config, data) = (any_config(), Bytes::from("s"));
            let chunk = SnapshotChunk {
                index,
                term: log_term,
                config,
                total_bytes: near(2),
                offset: 0,
                data,
            };
            Message::InstallSnapshot { term, chunk }
        }
    }
}

#[test]
fn no_message_of_a_peer_breaks_an_invariant() {
    let (mut leaderships, mut commits, mut snapshots) = (0, 0, 0);
    for seed in 0..300 {
        let random = SeededRandom::new(seed);
        let mut raft = member(1, config(&[1, 2, 3], &[4]));
        let mut now = Duration::ZERO;
        for _ in 0..300 {
            if random.next_bool(0.2) {
                now = now.max(raft.next_tick().unwrap_or(now));
                raft.tick(now);
            } else {
                let message = arbitrary_message(&random, &raft);
                raft.receive(id(2 + random.below(4) as u8), message, now);
            }
            snapshots += u32::from(persist(&mut raft, now).snapshot.is_some());
            raft.take_messages();
            leaderships += u32::from(raft.role() == Role::Leader);
        }
        commits += raft.commit_index();
    }
    assert!(leaderships > 100 && commits > 100 && snapshots > 100);
}
