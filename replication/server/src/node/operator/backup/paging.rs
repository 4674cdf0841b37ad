//! Decides when a server begins to page the manifest of its backup without an operator.
//!
//! Invariants
//!  AUTOPAGE-1. An upgrade alone never pages a manifest, because older versions cannot read it.
//!      Test: `only_a_new_installation_pages_by_itself` in tests/backup_server.rs.

use crate::backup::HeadInfo;
use crate::lineage::is_founding_id;
use crate::node::Log;

/// Pages would not make a smaller manifest cheaper, so it stays readable for older versions.
const UNPAGED_BYTES_MAX: u64 = 6 << 10;

impl Log {
    pub(super) fn should_begin_paging(&self, head: HeadInfo) -> bool {
        // With `level_max`, the operator keeps the way back to an older version.
        !head.is_paged
            && head.bytes > UNPAGED_BYTES_MAX
            && self.context.config.engine.level_max.is_none()
            && self.first_log_lineage_id().is_some_and(is_founding_id)
            && self.all_nodes_read_pages()
    }
}
