//! Mutations of the rules that keep the creation and deletion of a basin from harming streams.

use super::Mutation;

pub(super) const BASINS: &[Mutation] = &[
    Mutation {
        what: "basins: anyone creates a basin",
        edits: &[(
            "server/src/frontend/basins/mod.rs",
            "permissions.check_basin(Operation::CreateBasin, name)?;",
            "let _ = permissions;",
        )],
        test: "all::a_basin_needs_its_whole_prefix",
    },
    Mutation {
        what: "basins: anyone changes a basin",
        edits: &[(
            "server/src/frontend/basins/mod.rs",
            "permissions.check_basin(Operation::ReconfigureBasin, name)?;",
            "let _ = permissions;",
        )],
        test: "all::a_basin_needs_its_whole_prefix",
    },
    Mutation {
        what: "basins: anyone deletes a basin",
        edits: &[(
            "server/src/frontend/basins/deletion.rs",
            "permissions.check_basin(Operation::DeleteBasin, name)?;",
            "let _ = (permissions, Operation::DeleteBasin);",
        )],
        test: "all::a_basin_needs_its_whole_prefix",
    },
    Mutation {
        what: "basins: a creation takes over existing streams",
        edits: &[(
            "server/src/frontend/basins/mod.rs",
            "if !self.list(&prefix_of(name), None, 1)",
            "if false && !self.list(&prefix_of(name), None, 1)",
        )],
        test: "all::only_adoption_takes_over_streams",
    },
    Mutation {
        what: "basins: the root basin can be created",
        edits: &[(
            "server/src/frontend/basins/mod.rs",
            "if name == ROOT_BASIN { return Err(BasinError::Root); } if !is_valid_name(name) {",
            "if !is_valid_name(name) {",
        )],
        test: "all::only_adoption_takes_over_streams",
    },
    Mutation {
        what: "basins: a follower uses defaults that are out of date",
        edits: &[(
            "server/src/frontend/notes.rs",
            "let read_index = self.log.read_index_lsn().await?;",
            "let read_index = Lsn::NONE;",
        )],
        test: "all::every_node_has_the_newest_defaults",
    },
    Mutation {
        what: "basins: the streams of a basin that was not created are deleted",
        edits: &[(
            "server/src/frontend/basins/deletion.rs",
            "let note = self.basin_note(name).await?;",
            "let all = self.list_summaries(&prefix_of(name), None, 10, Listed::of).await?;
             self.delete_streams(&all).await?;
             let note = self.basin_note(name).await?;",
        )],
        test: "all::only_a_created_basin_is_deleted",
    },
    Mutation {
        what: "basins: a deletion reaches names that merely begin like the basin",
        edits: &[(
            "server/src/frontend/basins/deletion.rs",
            "let prefix = prefix_of(name);",
            "let prefix = prefix_of(name).replace('/', \"\");",
        )],
        test: "all::only_a_created_basin_is_deleted",
    },
    Mutation {
        what: "basins: a deletion skips streams with different shard keys",
        edits: &[(
            "server/src/frontend/basins/deletion.rs",
            "log.delete_separately(deletions).await?",
            "log.delete_separately(&deletions[..1]).await?",
        )],
        test: "all::a_deletion_reaches_all_logs_and_branches",
    },
    Mutation {
        what: "basins: the note is deleted before the streams",
        edits: &[(
            "server/src/frontend/basins/deletion.rs",
            "self.delete_streams(&page).await?;",
            "self.notes(FOLDER).delete(&note).await?; self.delete_streams(&page).await?;",
        )],
        test: "all::an_interrupted_deletion_can_be_retried",
    },
];
