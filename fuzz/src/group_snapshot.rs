//! Arbitrary bytes as the snapshot of a group, of either protocol.
//!
//! Properties
//!  Y1. Neither the restore nor the work with the restored group panics.
//!  Y2. A restored group has a snapshot that restores the same members.
//!  Y3. After the longest silence, the group is forgotten.

use cairnlog_kafka::coordinator::{Coordinator, Found, Heartbeat, MemberRef, Settings};

fn coordinator() -> Coordinator {
    let settings = Settings {
        id_prefix: "fuzz".to_owned(),
        earlier_id_prefixes: Vec::new(),
        id_seed: 7,
        adoption_ms: 6_000,
        initial_delay_ms: 0,
        session_ms: 10_000,
        memory_bytes_max: 1 << 20,
    };
    Coordinator::new(settings, 0)
}

/// Checks Y1 to Y3.
pub fn check(bytes: &[u8]) {
    let mut first = coordinator();
    let Some(group) = first.restore(bytes, 0) else { return };
    if let Some(snapshot) = first.snapshot(&group) {
        let mut second = coordinator();
        assert_eq!(second.restore(&snapshot, 0).as_ref(), Some(&group), "Y2");
        let members = |of: &Coordinator| of.describe(&group).map(|group| group.members);
        assert_eq!(members(&first), members(&second), "Y2");
    }

    if let Some(lookup) = first.begin_lookup(0) {
        first.end_lookup(&lookup, &Found::new(), 0);
    }
    if let Some(request) = first.begin_targets(&group, 0) {
        first.end_targets(&group, request.assign(), 0);
    }
    for member in first.describe_consumers(&group).into_iter().flat_map(|group| group.members) {
        let member_id = member.member_id.as_str();
        let sender =
            MemberRef { group: &group, member_id, instance_id: None, generation: member.epoch };
        let request = Heartbeat {
            group: group.clone(),
            member_id: member_id.to_owned(),
            epoch: member.epoch,
            listed: Some(Default::default()),
            ..Heartbeat::default()
        };
        // Each member speaks only one of the two protocols.
        let _ = first.handle_heartbeat(sender, 1);
        let _ = first.handle_consumer_heartbeat(&request, 1);
    }
    first.handle_time(u64::MAX);
    assert!(first.list().is_empty(), "Y3");
}
