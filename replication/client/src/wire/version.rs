//! The protocol version, and the refusals for nodes and clients that are too old.
//!
//! A node states its version in its greeting. A client states none, so a node recognizes an old
//! client only by a request that is no longer served.
//!
//! Invariants
//!  VERSION-1. A node or a request from before [`VERSION_MIN`] gets a refusal that names the
//!      upgrade step. Tests: `transport/greeting/tests.rs`, and
//!      `an_old_client_is_told_the_upgrade_step` in `tests/envelopes.rs`.

use super::request::{Failure, Outcome, Reason};

/// The protocol version of this build.
pub const VERSION: u8 = 19;
/// The version of release 0.1.5. Older nodes are refused.
pub const VERSION_MIN: u8 = 18;

/// What to do about a node whose version is below [`VERSION_MIN`].
pub(crate) const NODE_UPGRADE_STEP: &str =
    "upgrade all nodes to 0.1.5 first, or stop all nodes and upgrade them together";

/// The kinds of frames that only older clients send. They must not be used again.
const RETIRED_KINDS: [u32; 4] = [41, 45, 46, 47];
/// The same for the names of JSON requests.
const RETIRED_JSON_NAMES: [&str; 4] = ["read", "list", "claim", "keep_claim"];

/// Whether only older clients send this frame, which has no length prefix.
pub fn is_retired_frame(frame: &[u8]) -> bool {
    frame.first_chunk().is_some_and(|kind| RETIRED_KINDS.contains(&u32::from_le_bytes(*kind)))
}

/// Whether only older clients send this JSON request.
pub(crate) fn is_retired_json(text: &str) -> bool {
    text.split('"').nth(1).is_some_and(|name| RETIRED_JSON_NAMES.contains(&name))
}

/// The response to a request that only older clients send.
pub fn old_client_refusal() -> Failure {
    let text = "this client is older than 0.1.5, which the server no longer supports: upgrade the \
                `cairnlog` command, or rebuild the program with a current `cairnlog-replication`";
    Failure { outcome: Outcome::Final, reason: Reason::Invalid, text: text.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frame::Fault;
    use crate::wire::json::JsonRequest;
    use crate::wire::messages::Request;

    #[test]
    fn no_request_has_a_retired_kind_or_name() {
        for kind in RETIRED_KINDS {
            let frame = kind.to_le_bytes();
            assert!(is_retired_frame(&frame));
            assert_eq!(Request::decode(&frame), Err(Fault::Kind(frame[0])));
        }
        for name in RETIRED_JSON_NAMES {
            let text = format!(r#"{{"{name}":{{}}}}"#);
            assert!(is_retired_json(&text));
            let error = serde_json::from_str::<JsonRequest>(&text).unwrap_err();
            assert!(error.to_string().starts_with("unknown variant"), "{error}");
        }
        assert!(!is_retired_frame(&[41]) && !is_retired_json(r#"{"list_page":{}}"#));
    }
}
