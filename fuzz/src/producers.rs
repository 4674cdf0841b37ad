//! Arbitrary bytes as the producer table in a checkpoint.
//!
//! Properties
//!  T1. Decoding never panics.
//!  T2. Encoding a decoded table gives the same bytes, unless an earlier version wrote them.
//!  T3. A decoded table accepts another run, and recognizes it as a duplicate.

use cairnlog_datadir::producers::{Limits, Run, Verdict, decode, encode};
use cairnlog_engine::Lsn;

/// Checks T1 to T3 on the content of a checkpoint.
pub fn check(bytes: &[u8]) {
    let Ok(mut table) = decode(bytes, Limits::default()) else { return };
    let encoded = encode(&table);
    assert!(encoded == bytes || encoded[..8] != bytes[..8], "T2");
    let start = table.end_lsn();
    if start < Lsn::new(u64::MAX - 2) {
        let producer_id = 7;
        let lsns = start..start.plus(2);
        table.apply(Run { producer_id, first_sequence: 5, lsns: lsns.clone() });
        assert_eq!(table.check(producer_id, 5, 2), Verdict::Duplicate(lsns), "T3");
        assert_eq!(table.check(producer_id, 7, 1), Verdict::New, "T3");
    }
}
