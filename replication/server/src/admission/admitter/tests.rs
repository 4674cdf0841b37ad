//! Tests a rule of admission that the simulated clusters reach too rarely.

use std::sync::Arc;

use cairnlog_client::wire::request::{Ack, Sequence};
use cairnlog_datadir::producers::{Limits, ProducerTable};
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::{Config, Lsn};
use cairnlog_protocol::drain::Intake;

use super::{Admission, Admitter, Append, Content, LeaderLog, Rejection};
use crate::driver::weak_acks::WeakAcks;

#[test]
fn a_degraded_leader_reports_no_gap() {
    let config = Config::with_segment_bytes(64 << 10);
    let (replica, _) = Replica::open_on(Arc::new(SimDisk::new(1)), config).expect("a new log");
    let epoch = Epoch::new(1);
    let mut admitter = Admitter::default();
    admitter.handle_epoch(Some(epoch));
    let table = ProducerTable::new(Limits::default(), Lsn::FIRST);
    admitter.handle_producer_table(table, replica.log());

    // The log lacks the first five records of this producer.
    let records = [b"record".to_vec()];
    let append = Append {
        ack: Ack::Quorum,
        sequence: Some(Sequence { producer_id: 1, first: 5 }),
        content: Content::Records { records: &records, expected_lsn: None },
        bytes: records[0].len(),
    };
    let lane = replica.log().in_order();
    let weak_acks = &WeakAcks::default();
    let mut log = LeaderLog {
        epoch,
        is_degraded: false,
        replica: &replica,
        streams: None,
        lane: &lane,
        weak_acks,
        intake: Intake::Open,
    };
    let admission = admitter.admit(&log, &append);
    assert!(
        matches!(admission, Admission::Rejected(Rejection::SequenceGap(0), _)),
        "{admission:?}"
    );

    log.is_degraded = true;
    let admission = admitter.admit(&log, &append);
    assert!(
        matches!(admission, Admission::Rejected(Rejection::UnknownProducer(_), _)),
        "{admission:?}"
    );
}
