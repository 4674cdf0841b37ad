//! Mutations of the log of a Raft node.

use super::Mutation;

const POWER_CUT: &str = "all::raft_log::power_cut::a_power_cut_keeps_a_prefix_of_the_writes";

pub(super) const RAFT: &[Mutation] = &[
    Mutation {
        what: "raft log: a purge trims live entries",
        edits: &[("raft_log/memory.rs", "|oldest_lsn| lsn.min(*oldest_lsn));", "|_| lsn);")],
        test: POWER_CUT,
    },
    Mutation {
        what: "raft log: a purge is written without a later entry",
        edits: &[(
            "raft_log/journal.rs",
            "memory.purge(purged_to); memory.set_state(state);",
            "memory.purge(purged_to); memory.set_state(state);
             if let Some(ticket) = self.try_submit_state(&mut memory)? { ticket.wait()?; }",
        )],
        test: "all::raft_log::a_purge_alone",
    },
    Mutation {
        what: "raft log: a vote is saved before it is durable",
        edits: &[(
            "raft_log/log.rs",
            "Ordering::Release); ticket.await?;",
            "Ordering::Release); drop(ticket);",
        )],
        test: POWER_CUT,
    },
    Mutation {
        what: "raft log: entries are acknowledged before they are durable",
        edits: &[("raft_log/log.rs", "ticket.await.map_err(io::Error::other)?;", "drop(ticket);")],
        test: POWER_CUT,
    },
    Mutation {
        what: "raft log: a restart ignores a truncation",
        edits: &[(
            "raft_log/memory.rs",
            "Kind::Cut => self.truncate(index),",
            "Kind::Cut => self.is_after_trim = true,",
        )],
        test: POWER_CUT,
    },
    Mutation {
        what: "raft log: the first entry after a trim counts as a gap",
        edits: &[("raft_log/memory.rs", " || self.is_after_trim;", ";")],
        test: POWER_CUT,
    },
    Mutation {
        what: "raft log: truncated entries are read",
        edits: &[(
            "raft_log/journal.rs",
            "if remaining_lsns.next_if_eq(&&record.lsn).is_some() {",
            "if remaining_lsns.next().is_some() {",
        )],
        test: "all::raft_log::entries_come_back_from_the_disk",
    },
];
