//! Tests of the memory limits for clients.

use super::*;

const RECORD: usize = 16 << 20;

fn memory(bytes_max: u64) -> ClientMemory {
    let mut config = ServerConfig::new("").with_client_memory_bytes(bytes_max);
    config.engine.record_bytes_max = RECORD;
    ClientMemory::new(&config, tokio::sync::watch::channel(CommittedLogs::of_single_log()).1)
}

fn used(share: &Share) -> usize {
    share.used_bytes()
}

#[test]
fn the_shares_add_up_to_the_limit() {
    for bytes_max in [ClientMemory::bytes_min(RECORD), 320 << 20, 1 << 30] {
        let memory = memory(bytes_max);
        let ClientMemory { connections, extra, privileged, responses, reads, .. } = &memory;
        let Requests { frames, records } = &memory.requests;
        let shares = [connections, extra, privileged, frames, records, responses, reads];
        let all: usize = shares.iter().map(|share| share.bytes).sum();
        assert!(all as u64 <= bytes_max, "{all} of {bytes_max}");
        assert!(reads.bytes >= memory.read_bytes);
        assert!(frames.bytes > RECORD + (1 << 19) && responses.bytes > RECORD);
        assert!(responses.bytes >= READ_AHEAD_BYTES, "one client can read ahead");
        let shown = memory.counters().map(|(.., value)| value.to_string());
        assert_eq!(shown, ["0".to_owned(), bytes_max.to_string()]);
    }
    assert_eq!(ClientMemory::clients_max(320 << 20), 1081, "as the reference says");
    assert!(ClientMemory::bytes_min(RECORD) < 156 << 20, "as the reference says");
}

async fn connect(
    memory: &ClientMemory,
    caller: Caller,
    count: usize,
) -> Vec<ConnectionReservation> {
    let mut connections = Vec::new();
    for _ in 0..count {
        assert!(caller == Caller::Node || memory.connections.free_bytes() >= CONNECTION_BYTES);
        connections.push(memory.reserve_connection(caller).await);
    }
    connections
}

/// CLIENT-MEMORY-5.
#[tokio::test]
async fn clients_leave_memory_for_nodes_and_operators() {
    for bytes_max in [ClientMemory::bytes_min(RECORD), 320 << 20, 2 << 30] {
        let memory = memory(bytes_max);
        let lanes_of = |caller| -> Vec<Permit> {
            std::iter::from_fn(|| {
                // Outside of tokio's budget, which would end the series early.
                poll_once(tokio::task::unconstrained(memory.reserve_further_lane(caller)))
            })
            .collect()
        };
        let _clients = connect(&memory, Caller::Client, ClientMemory::clients_max(bytes_max)).await;
        let _client_lanes = lanes_of(Caller::Client);

        let _operators = connect(&memory, Caller::Operator, OPERATOR_SLOTS).await;
        let nodes = connect(&memory, Caller::Node, 24).await;
        assert!(nodes[0].window_bytes > 256 << 10, "{}", nodes[0].window_bytes);
        assert!(lanes_of(Caller::Node).len() > 128);
        assert!(lanes_of(Caller::Operator).len() > 128);
    }
}

#[tokio::test]
async fn many_clients_get_further_lanes() {
    let memory = memory(320 << 20);
    let clients = connect(&memory, Caller::Client, 200).await;
    let lane = |_| memory.extra.try_take(LANE_BYTES);
    let lanes: Vec<_> = clients.iter().map_while(lane).collect();
    assert_eq!((clients.len(), lanes.len()), (200, 200));
}

#[test]
fn many_long_frames_fit() {
    let memory = memory(320 << 20);
    let take = |_| memory.requests.frames.try_take((512 << 10) + PENDING_APPEND_BYTES);
    assert_eq!((0..50).map_while(take).count(), 50);
}

/// CLIENT-MEMORY-4.
#[test]
fn one_log_leaves_memory_for_the_others() {
    let memory = memory(320 << 20);
    let take_of = |log, logs, bytes| -> Option<Vec<Permit>> {
        memory.request_shares(log, logs).map(|of| of.frames.try_take(bytes)).collect()
    };
    let all = memory.requests.frames.bytes;
    let half = all / 2;
    drop(take_of(1, LogCount::One, all).expect("the only log gets everything"));
    let take = |log, bytes| take_of(log, LogCount::Several, bytes);
    let budget = take(2, half - 100).expect("half of the memory");
    assert!(take(2, 200).is_none());
    let other = take(1, half).expect("the other half");
    assert!(take(2, 200).is_none() && take(1, 200).is_none());
    drop((budget, other));
    assert_eq!(used(&memory.requests.frames), 0);
}

#[tokio::test]
async fn pending_appends_keep_little_memory() {
    let share = Share::new(100_000);
    let mut budget = RequestBudget::default();
    for bytes in [10_000, 700, 20_000] {
        budget.join(RequestBudget { frames: vec![share.take(bytes).await], records: Vec::new() });
    }
    budget.records.push(share.take(4000).await);
    budget.shrink_to_records(10);
    assert_eq!(used(&share), 30_700 + 10 * RECORD_OVERHEAD_BYTES);
    budget.shrink_to_responses();
    assert_eq!(used(&share), 3 * PENDING_APPEND_BYTES);
    drop(budget);
    assert_eq!(used(&share), 0);
}

#[tokio::test]
async fn waiting_tasks_are_noticed() {
    let share = Share::new(1000);
    let budget = share.take(80).await;
    assert!(share.try_take(1000).is_none() && !share.has_waiters());
    {
        // A request for more than the share gets all of it.
        let mut waiting = pin!(share.take(5000));
        tokio::select! {
            biased;
            _ = &mut waiting => panic!("there is not so much"),
            () = tokio::task::yield_now() => {}
        }
        assert!(share.has_waiters());
        drop(budget);
        assert_eq!(waiting.await.num_permits(), 1000);
    }
    assert!(!share.has_waiters());
}
