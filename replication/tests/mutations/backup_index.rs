//! Mutations of the rules by which jobs skip the objects of a backup.

use super::Mutation;

pub(super) const BACKUP_INDEX: &[Mutation] = &[
    Mutation {
        what: "backups: an entry of the index counts for any content",
        edits: &[(
            "backup/src/index.rs",
            "file.get(end_of(object), parse_hex(object.content_digest())?)",
            "{
                let digest = parse_hex(object.content_digest())?;
                let mut known = file.objects();
                let other = known.find(|(end, _)| *end == end_of(object));
                file.get(end_of(object), other.map_or(digest, |(_, other)| other))
            }",
        )],
        test: "all::no_state_of_the_index_changes_a_result",
    },
    Mutation {
        what: "backups: an erasure skips an object that is mostly alive",
        edits: &[(
            "backup/src/compact/object.rs",
            "Ok(gain == Gain::Third\n",
            "Ok((gain == Gain::Third || true)\n",
        )],
        test: "all::a_second_erasure_downloads_under_a_twentieth",
    },
    Mutation {
        what: "backups: a prune skips an object that is mostly dead",
        edits: &[(
            "backup/src/compact/object.rs",
            "contents.live_bytes_min(live)",
            "contents.live_bytes_min(live).max(u64::MAX / 2)",
        )],
        test: "all::a_prune_skips_what_it_would_leave_as_it_is",
    },
    Mutation {
        what: "backups: a search leaps over a deletion",
        edits: &[("backup/src/history/search.rs", "!contents.has_creation_or_deletion() && ", "")],
        test: "all::no_state_of_the_index_changes_a_result",
    },
    Mutation {
        what: "backups: a stopped prune counts unlisted objects as done",
        edits: &[(
            "backup/src/compact/resuming.rs",
            "pending.chain(postponed)",
            "pending.take(0).chain(postponed)",
        )],
        test: "all::a_stopped_prune_forgets_no_object",
    },
    Mutation {
        what: "backups: the index is written to a full backup",
        edits: &[("backup/src/free_space.rs", "has_space_for_uploads(store, 1) && ", "")],
        test: "all::a_full_backup_gets_no_index",
    },
];
