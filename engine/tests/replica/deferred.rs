//! Writes that the embedder starts.

use std::time::Duration;

use super::*;

#[test]
fn deferred_records_are_written_on_request() {
    crate::common::within(60, check_deferred);
}

fn check_deferred() {
    let disk = Arc::new(SimDisk::new(1));
    let (replica, _) = Replica::open_with_threads_on(disk, replica_config()).expect("a new log");
    let identity = replica.identity();
    let leader = LeaderId { node: 1, incarnation: identity.incarnation, nonce: identity.nonce };
    replica.promise(Promise { epoch: Epoch::new(1), leader }).expect("a greater epoch");
    replica.lead().expect("it is promised").wait().expect("nothing fails");
    let submit = |record: &[u8]| {
        let submitted = replica.log().in_order().try_submit_batch(&[record]);
        submitted.expect("the node is the leader").expect("there is space")
    };
    replica.defer_writes(true);
    let before = replica.log().durable_lsn();
    let ticket = submit(b"one");
    std::thread::sleep(Duration::from_millis(20));
    assert_eq!(replica.log().durable_lsn(), before, "the write was not requested");
    replica.start_write();
    ticket.wait().expect("nothing fails");
    let ticket = submit(b"two");
    replica.defer_writes(false);
    ticket.wait().expect("nothing fails");
    submit(b"three").wait().expect("the log writes by itself again");
}
