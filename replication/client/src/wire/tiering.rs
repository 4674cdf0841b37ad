//! The responses to the requests of `cairnlog log tier`. All are JSON in their frames.
//!
//! A tiered log keeps its old records only in its backup.

use cairnlog_engine::Lsn;
use serde::{Deserialize, Serialize};

/// What a leader has done with the request to tier its log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TierOutcome {
    /// Nothing has changed, because conditions are not met.
    Refused {
        /// Each unmet condition, with its remedy.
        obstacles: Vec<String>,
    },
    /// All conditions are met, and nothing has changed.
    Planned(TierPlan),
    /// The log is tiered now.
    Tiered(TierPlan),
    /// The log was tiered before the request.
    AlreadyTiered,
}

/// How a log becomes tiered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TierPlan {
    /// The backup that becomes the only copy of old records.
    pub url: String,
    /// The oldest record of the tiered log.
    pub oldest_lsn: Lsn,
    /// The number of streams that get a trim, because a limit of the whole log has removed their
    /// oldest records.
    pub trimmed_streams: usize,
}

/// Whether a member is ready for tiering.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeTiering {
    /// The oldest record on its disk.
    pub first_lsn: Lsn,
    /// Its `backup_to`, in a form that is equal for equal places.
    pub url: Option<String>,
    /// Each condition that it does not meet, with its remedy.
    pub obstacles: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden_tests::assert_kept;
    use crate::wire::json::JsonRequest;

    fn example(value: &(impl Serialize + std::fmt::Debug)) -> (String, Vec<u8>) {
        (format!("{value:?}"), serde_json::to_vec(value).unwrap())
    }

    #[test]
    fn tiering_bytes_stay() {
        let lsn = Lsn::new(7);
        let plan = TierPlan { url: "/b".to_owned(), oldest_lsn: lsn, trimmed_streams: 2 };
        let examples = [
            example(&JsonRequest::TierLog { confirm: true }),
            example(&JsonRequest::NodeTiering { node_id: 2, backup_lsn: lsn }),
            example(&TierOutcome::Refused { obstacles: vec!["why".to_owned()] }),
            example(&TierOutcome::Planned(plan.clone())),
            example(&TierOutcome::Tiered(plan)),
            example(&TierOutcome::AlreadyTiered),
            example(&NodeTiering { first_lsn: lsn, url: None, obstacles: Vec::new() }),
        ];
        assert_kept("tiering", examples);
    }
}
