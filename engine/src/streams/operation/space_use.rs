//! Says how each operation affects disk space. That decides whether a full disk still accepts it
//! (FULL-3 in `wal::writer::disk_full`).
//!
//! The result is a rank: the higher it is, the more of a full disk's last space the operation may
//! take. A rank is named after its typical operation, so `Positions` also has removals by key.

use super::Operation;
use crate::wal::space_use::SpaceUse;

impl Operation {
    /// How this operation affects disk space. The match has no wildcard, so that each new operation
    /// needs a decision. `append::space_use` also considers how much the operation frees.
    pub(crate) fn space_use(&self) -> SpaceUse {
        match self {
            Operation::Create { .. }
            | Operation::Close { .. }
            | Operation::Renew { .. }
            | Operation::ForgetProducers { .. }
            | Operation::Fence { .. }
            | Operation::ProduceBatch { .. }
            | Operation::ProduceBatches(_)
            | Operation::Skip { .. } => SpaceUse::Takes,

            Operation::Commit { stream: Some(_), next: Some(_), .. } | Operation::Remove(_) => {
                SpaceUse::Positions
            }

            // Without records, a mark or a producer only guards the other operations of its append.
            Operation::Set { .. }
            | Operation::Configure { .. }
            | Operation::Logs(_)
            | Operation::Expire { .. }
            | Operation::Mark { .. }
            | Operation::Produce { .. } => SpaceUse::Configures,

            Operation::Trim { .. }
            | Operation::Delete { is_expired: true, .. }
            | Operation::Commit { stream: None, next: Some(_), .. } => SpaceUse::Trims,

            // No stream can be deleted before a loss is accepted.
            Operation::Delete { is_expired: false, .. }
            | Operation::Commit { next: None, .. }
            | Operation::AcceptLoss { .. } => SpaceUse::Deletes,

            Operation::Erase { .. } | Operation::Tier { .. } => SpaceUse::Compacts,

            Operation::Transaction { step, .. } => step.space_use(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Lsn;
    use crate::streams::operation::remove::Remove;

    const TAKES: &[&str] = &[
        r#"{"operation":"create","stream":"a","time_ms":7}"#,
        r#"{"operation":"create","stream":"a","time_ms":7,"settings":{"retain_bytes":5}}"#,
        r#"{"operation":"create","stream":"a","time_ms":7,"branch":{"source_id":5,"next_sequence":3,"last_lsn":9}}"#,
        r#"{"operation":"close","stream":"a"}"#,
        r#"{"operation":"renew","stream":"a"}"#,
        r#"{"operation":"fence","stream":"a","token":"t"}"#,
        r#"{"operation":"produce_batch","stream":"a","batch":{"producer":9,"epoch":1,"number":2,"records":3},"first_sequence":4,"time_ms":7}"#,
        r#"{"operation":"produce_batches","producer":9,"epoch":1,"time_ms":7,"batches":[[5,4,2,3]]}"#,
        r#"{"operation":"skip","stream":"a","next_sequence":4}"#,
    ];
    const POSITIONS: &[&str] = &[
        r#"{"operation":"commit","consumer":"c","stream":"a","next":4,"time_ms":7}"#,
        r#"{"operation":"commit","consumer":"c","stream":"a","next":0,"time_ms":7,"metadata":"m"}"#,
        r#"{"operation":"remove","stream":"a","id":1,"ranges":[3,2],"bytes":20}"#,
        r#"{"operation":"remove","stream":"a","id":1,"ranges":[3,2],"bytes":20,"first_lsn":1,"cleaned":9,"dated":"set"}"#,
    ];
    const CONFIGURES: &[&str] = &[
        r#"{"operation":"set","stream":"a","settings":{}}"#,
        r#"{"operation":"set","stream":"a","settings":{"retain_bytes":5}}"#,
        r#"{"operation":"configure","stream":"a","options":{"uncapped":true}}"#,
        r#"{"operation":"logs","number":1,"line":"ab","list":{"version":0,"logs":[]}}"#,
        r#"{"operation":"expire","line":"ab"}"#,
        r#"{"operation":"mark","stream":"a","mark":"09"}"#,
        r#"{"operation":"produce","stream":"a","producer":"p","epoch":1,"number":2,"records":0,"time_ms":7}"#,
    ];
    const TRIMS: &[&str] = &[
        r#"{"operation":"trim","stream":"a","first_sequence":3,"first_lsn":9}"#,
        r#"{"operation":"delete","stream":"a","is_expired":true}"#,
        r#"{"operation":"commit","consumer":"c","next":4,"time_ms":7}"#,
        r#"{"operation":"commit","consumer":"c","next":4,"time_ms":7,"metadata":",\"stream\":"}"#,
    ];
    const DELETES: &[&str] = &[
        r#"{"operation":"delete","stream":"a"}"#,
        r#"{"operation":"delete","stream":",\"is_expired\":true"}"#,
        r#"{"operation":"commit","consumer":"c","time_ms":7}"#,
        r#"{"operation":"commit","consumer":"c","stream":"a","time_ms":7}"#,
        r#"{"operation":"commit","consumer":"c","stream":",\"next\":4","time_ms":7}"#,
        r#"{"operation":"accept_loss","end_lsn":5}"#,
    ];
    const COMPACTS: &[&str] =
        &[r#"{"operation":"erase","end_lsn":0}"#, r#"{"operation":"erase","end_lsn":5}"#];

    #[test]
    fn each_operation_says_what_space_it_uses() {
        for (expected, texts) in [
            (SpaceUse::Takes, TAKES),
            (SpaceUse::Positions, POSITIONS),
            (SpaceUse::Configures, CONFIGURES),
            (SpaceUse::Trims, TRIMS),
            (SpaceUse::Deletes, DELETES),
            (SpaceUse::Compacts, COMPACTS),
        ] {
            for text in texts {
                let operation = Operation::decode(text.as_bytes()).expect(text);
                assert_eq!(operation.space_use(), expected, "{text}");
            }
        }
    }

    #[test]
    fn a_removal_by_key_has_space_on_a_full_disk_and_leaves_space_for_trims() {
        let used = Operation::Remove(Remove::new("a", Lsn::FIRST)).space_use();
        assert!(SpaceUse::Takes < used && used < SpaceUse::Trims);
    }
}
