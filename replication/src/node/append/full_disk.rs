//! Names the way out when a full disk refuses a change that was meant to free it.

use crate::admission::{Append, Content};
use crate::node::{Log, failure};
use crate::wire::request::{Failure, Outcome, Reason};

const WAY_OUT: &str = "the disk is full, and the room that is reserved for this change is used up. \
                       Delete or trim one of the largest streams or topics, which `cairnlog du` \
                       lists, and run `cairnlog compact --confirm`. If that is refused too, \
                       restart the leader, or free other space on the disk";

impl Log {
    /// Makes the refusal of such a change final, unless another leader could accept it. A client
    /// would otherwise repeat it until its timeout.
    pub(super) fn with_way_out(&self, refusal: Failure, append: &Append<'_>) -> Failure {
        let Content::Streams(parts) = append.content else { return refusal };
        let frees_space = parts.iter().any(|part| part.frees_space())
            && parts.iter().all(|part| part.record_bytes().is_empty());
        let has_no_successor = !self.handle.has_successor_with_room();
        let is_used_up = refusal.reason == Reason::Storage && self.replica().has_only_reserve();
        if frees_space && has_no_successor && is_used_up && !self.handle.is_ahead_of_room() {
            return failure(Outcome::Final, Reason::Storage, WAY_OUT);
        }
        refusal
    }
}
