//! The advice to page a large manifest, and the check that all nodes can read a paged one.

use cairnlog_http::health::replicas_of;
use cairnlog_replication::internals::{ParsedBackup, ParsedStatus};

/// Paging is advised for a manifest of this size: that of about 3,000 objects.
const LARGE_MANIFEST_BYTES: u64 = 256 << 10;

/// A paragraph about the largest manifest without pages. Empty if none is large.
pub(super) fn advice<'a>(nodes: impl Iterator<Item = &'a ParsedStatus>) -> String {
    let unpaged = nodes.flat_map(backups_of).filter(|backup| backup.paged == Some(false));
    match unpaged.filter_map(|backup| backup.manifest_bytes).max() {
        Some(bytes) if bytes >= LARGE_MANIFEST_BYTES => format!(
            "\nThe backup rewrites a manifest of {} KiB with each copy. To move its old entries \
             into pages, upgrade all nodes, and run `cairnlog backup --paged --to URL` once, with \
             the URL in `backup_to`. Versions before 0.1.3 can then no longer use the backup.\n",
            bytes >> 10
        ),
        _ => String::new(),
    }
}

/// Whether paging may lock this node, or one of its peers, out of the servers' backup.
pub(in crate::commands) fn blocks_paging(node: &ParsedStatus) -> bool {
    backups_of(node)
        .any(|backup| backup.paged != Some(true) && backup.paging_supported != Some(true))
}

fn backups_of(node: &ParsedStatus) -> impl Iterator<Item = &ParsedBackup> {
    replicas_of(node).into_iter().filter_map(|replica| replica.status.backup.as_ref())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn paging_is_advised_for_a_large_manifest_and_waits_for_old_nodes() {
        let node = |bytes: u64| {
            let backup = json!({"manifest_bytes": bytes, "paged": false, "paging_supported": true});
            ParsedStatus::from(json!({ "backup": backup }))
        };
        assert_eq!(advice([node(1000)].iter()), "");
        assert!(advice([node(1 << 20)].iter()).contains("1024 KiB"));
        assert!(!blocks_paging(&node(1000)));
        assert!(blocks_paging(&ParsedStatus::from(json!({"backup": {"end_lsn": 9}}))));
    }
}
