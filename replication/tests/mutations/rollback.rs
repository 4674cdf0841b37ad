//! Mutations of a rollback.

use super::Mutation;

pub(super) const ROLLBACK: &[Mutation] = &[Mutation {
    what: "rollback: it cuts where one failed read has ended a reader's log",
    edits: &[
        ("../engine/src/recovery/observe.rs", "if !state.verdict.is_loss() {", "if true {"),
        ("../engine/src/read/view.rs", "damage: self.damage_at_end(),", "damage: None,"),
        ("datadir/src/lineage/rollback_target.rs", "check_end_is_known(reader)?;", ""),
        (
            "datadir/src/lineage/rollback.rs",
            "self.roll_back_to(|log| target.find_in_open(self.directory(), log))",
            "let lsn = target.find_in(self.directory(), &self.reader()?)?; self.roll_back_to(|_| Ok(lsn))",
        ),
    ],
    test: "datadir::lineage::each_call_tests::a_rollback_removes_only_the_mistakes",
}];
