//! The fields of requests about claims, and their responses. A claim reserves records of a stream
//! for one worker, for a limited time. Unlike other JSON requests, these ignore unknown fields.
//!
//! The JSON of a [`Claim`] refuses unknown fields, so [`HeldClaim`] carries further ones beside it.

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::StreamError;
use cairnlog_format::consumer::NAME_BYTES_MAX;
use serde::{Deserialize, Serialize};

use super::streams::{Claim, ClaimOptions};

/// An error about an overlong name quotes this many of its characters.
const QUOTED_CHARS: usize = 32;

/// Which records a worker wants, and how long it waits for them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeClaim {
    /// Which records the worker wants.
    pub wanted: ClaimOptions,
    /// How long the leader waits for such records.
    pub wait_ms: u64,
    /// [`ClaimOptions::spans_holes`], which the JSON of the options leaves out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spans_holes: bool,
    /// The number of partitions given to [`ClaimOptions::of_partitions`], which the JSON of the
    /// options leaves out. A leader that does not know this field selects by the prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) partitions: Option<u32>,
}

impl TakeClaim {
    pub(crate) fn new(wanted: &ClaimOptions, wait_ms: u64) -> TakeClaim {
        let ClaimOptions { spans_holes, partitions, .. } = *wanted;
        TakeClaim { wanted: wanted.clone(), wait_ms, spans_holes, partitions }
    }

    /// The options, with the fields that their own JSON leaves out.
    pub fn options(&self) -> ClaimOptions {
        let TakeClaim { spans_holes, partitions, .. } = *self;
        ClaimOptions { spans_holes, partitions, ..self.wanted.clone() }
    }
}

/// The claim to renew, and the new duration of its lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewClaim {
    /// The claim.
    pub held: HeldClaim,
    /// The new duration of its lease.
    pub seconds: u64,
}

/// A new leader's request for the next page of a former leader's claims.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassClaims {
    /// The epoch of the new leader.
    pub epoch: u64,
    /// How many claims it has already fetched.
    pub skip: usize,
}

/// A `Claim` as it is sent between client and node: its own JSON, and beside it the fields that
/// this JSON leaves out. `Claim` describes them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldClaim {
    claim: Claim,
    holder: Option<String>,
    has_failed_alone: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    skipped: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    omitted: Option<u64>,
}

impl From<Claim> for HeldClaim {
    fn from(claim: Claim) -> HeldClaim {
        HeldClaim {
            holder: claim.holder.clone(),
            has_failed_alone: claim.has_failed_alone,
            skipped: (claim.skipped > 0).then_some(claim.skipped),
            omitted: (claim.omitted > 0).then_some(claim.omitted),
            claim,
        }
    }
}

impl From<HeldClaim> for Claim {
    fn from(held: HeldClaim) -> Claim {
        Claim {
            holder: held.holder,
            has_failed_alone: held.has_failed_alone,
            skipped: held.skipped.unwrap_or(0),
            omitted: held.omitted.unwrap_or(0),
            ..held.claim
        }
    }
}

/// One page of the claims that a former leader passes to its successor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimsPage {
    /// The claims of this page.
    pub claims: Vec<PassedClaim>,
    /// The claims reflect all consumer position commits before this LSN.
    pub next_lsn: Lsn,
}

/// What a leader knows about the last claim of one consumer in one stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassedClaim {
    /// The claim.
    pub held: HeldClaim,
    /// The time until the claim expires. `None` if it has ended.
    pub left_ms: Option<u64>,
    /// The duration of the lease. Committing a part of the records renews it for this long.
    pub length_ms: u64,
    /// Records below this sequence number were in a claim that failed, and are handed out one at a
    /// time.
    pub failed_to: u64,
}

impl ClaimOptions {
    /// Refuses names over the limit, before they are copied, sent or kept.
    pub fn check_lengths(&self) -> Result<(), StreamError> {
        check_length(&self.consumer, StreamError::Client)?;
        check_length(&self.prefix, StreamError::Name)
    }
}

impl Claim {
    /// Refuses names over the limit, before they are copied, sent or kept.
    pub fn check_lengths(&self) -> Result<(), StreamError> {
        let too_long = |field: &str| StreamError::Setting {
            name: field.to_owned(),
            reason: format!("the value exceeds the limit of {NAME_BYTES_MAX} bytes"),
        };
        check_length(&self.consumer, StreamError::Client)?;
        check_length(&self.stream, StreamError::Name)?;
        check_length(&self.id, |_| too_long("id"))?;
        check_length(self.holder.as_deref().unwrap_or_default(), |_| too_long("holder"))
    }
}

fn check_length(name: &str, error: impl FnOnce(String) -> StreamError) -> Result<(), StreamError> {
    if name.len() <= NAME_BYTES_MAX {
        return Ok(());
    }
    let start: String = name.chars().take(QUOTED_CHARS).collect();
    Err(error(format!("{start}... ({} bytes)", name.len())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden_tests::assert_kept;
    use crate::wire::json::JsonRequest;

    fn claim() -> Claim {
        Claim {
            stream: "orders/7".to_owned(),
            id: "a-3".to_owned(),
            consumer: "mailer".to_owned(),
            to: 4,
            holder: Some("2-17".to_owned()),
            has_failed_alone: true,
            ..Claim::default()
        }
    }

    fn json(value: impl Serialize + std::fmt::Debug) -> (String, Vec<u8>) {
        (format!("{value:?}"), serde_json::to_vec(&value).unwrap())
    }

    #[test]
    fn json_bytes_stay() {
        let wanted = ClaimOptions::of_folder("mailer", "orders/");
        let passed =
            PassedClaim { held: claim().into(), left_ms: Some(5), length_ms: 6, failed_to: 7 };
        let examples = [
            json(JsonRequest::TakeClaim(TakeClaim::new(&wanted, 1))),
            json(JsonRequest::RenewClaim(RenewClaim { held: claim().into(), seconds: 2 })),
            json(JsonRequest::PassClaims(PassClaims { epoch: 3, skip: 4 })),
            json(ClaimsPage { claims: vec![passed], next_lsn: Lsn::new(8) }),
        ];
        assert_kept("claims", examples);
    }

    #[test]
    fn only_a_held_claim_carries_the_newer_fields() {
        let plain = serde_json::to_string(&claim()).unwrap();
        assert!(!plain.contains("holder") && !plain.contains("alone"), "{plain}");
        let held = serde_json::to_string(&HeldClaim::from(claim())).unwrap();
        assert_eq!(Claim::from(serde_json::from_str::<HeldClaim>(&held).unwrap()), claim());
    }
}
