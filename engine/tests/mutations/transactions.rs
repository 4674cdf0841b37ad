//! Mutations of transactions.

use super::Mutation;

pub(super) const TRANSACTIONS: &[Mutation] = &[
    Mutation {
        what: "transactions: a batch is stored after the end",
        edits: &[(
            "streams/append/planner/staging.rs",
            "if !state.is_open() {",
            "if !state.is_open() && false {",
        )],
        test: "all::streams::transactions::ending::after_the_end",
    },
    Mutation {
        what: "transactions: the epoch of the id is not checked",
        edits: &[(
            "streams/append/planner/transactions.rs",
            "owner.current.epoch != producer.epoch || ",
            "",
        )],
        test: "all::streams::transactions::fencing::a_new_instance",
    },
    Mutation {
        what: "transactions: a new instance aborts nothing",
        edits: &[(
            "streams/append/planner/transactions.rs",
            "Some((stream, state)) if state.is_open() =>",
            "Some((stream, state)) if state.is_open() && false =>",
        )],
        test: "all::streams::transactions::fencing::a_new_instance",
    },
    Mutation {
        what: "transactions: a timeout keeps the epoch",
        edits: &[(
            "streams/append/planner/transactions.rs",
            "owner.previous = Some(owner.current); owner.current.epoch = owner.current.epoch.saturating_add(1);",
            "owner.previous = None;",
        )],
        test: "all::streams::transactions::fencing::a_timeout_fences",
    },
    Mutation {
        what: "transactions: the previous epoch raises the epoch again",
        edits: &[(
            "streams/append/planner/transactions.rs",
            "known == owner.previous && owner.current.epoch < LAST_EPOCH",
            "false",
        )],
        test: "all::streams::transactions::fencing::a_timeout_fences",
    },
    Mutation {
        what: "transactions: a used id gets epoch 0",
        edits: &[(
            "streams/append/planner/transactions.rs",
            "producer: new_producer, epoch: 1",
            "producer: new_producer, epoch: 0",
        )],
        test: "all::streams::transactions::fencing::the_last_epoch",
    },
    Mutation {
        what: "transactions: the end has no space on a full disk",
        edits: &[(
            "streams/operation/transaction.rs",
            "| TransactionStep::End(_) => SpaceUse::Positions,",
            "=> SpaceUse::Positions, TransactionStep::End(_) => SpaceUse::Takes,",
        )],
        test: "all::streams::transactions::storage::a_full_disk",
    },
    Mutation {
        what: "transactions: plain commits take the space of the end",
        edits: &[(
            "wal/space_use.rs",
            "SpaceUse::Takes | SpaceUse::Positions => true,",
            "SpaceUse::Takes | SpaceUse::Positions => space_use == SpaceUse::Takes,",
        )],
        test: "all::streams::transactions::storage::each_transaction_that",
    },
    Mutation {
        what: "transactions: an end may not use the space that is kept for it",
        edits: &[(
            "streams/append/space_use.rs",
            "return SpaceUse::EndsTransaction;",
            "return space_use;",
        )],
        test: "all::streams::transactions::storage::each_transaction_that",
    },
    Mutation {
        what: "transactions: a deposed leader trusts its end",
        edits: &[("streams/shared/mod.rs", "if live.table.unsettled() > 0 &&", "if false &&")],
        test: "all::streams::transactions::ending::an_end_that_the_next",
    },
    Mutation {
        what: "transactions: a marker has no space on a full disk",
        edits: &[(
            "streams/append/stamping.rs",
            "trim_command_count: 1,",
            "trim_command_count: 0,",
        )],
        test: "all::streams::transactions::storage::a_full_disk",
    },
    Mutation {
        what: "transactions: the end may exceed one append",
        edits: &[(
            "streams/append/submit.rs",
            "if end_bytes > bytes_max {",
            "if end_bytes > bytes_max && false {",
        )],
        test: "all::streams::transactions::limits::the_largest",
    },
    Mutation {
        what: "transactions: a stream closes before its marker",
        edits: &[(
            "streams/append/conditions.rs",
            "&& stream.awaits_marker()",
            "&& stream.awaits_marker() && false",
        )],
        test: "all::streams::transactions::ending::a_stream_closes",
    },
    Mutation {
        what: "transactions: the retry of an end is refused",
        edits: &[(
            "streams/append/planner/transactions.rs",
            "if last == outcome =>",
            "if last == outcome && false =>",
        )],
        test: "all::streams::transactions::ending::after_the_end",
    },
    Mutation {
        what: "transactions: an abort commits the offsets",
        edits: &[(
            "streams/append/planner/transactions.rs",
            "|_| outcome == TransactionOutcome::Commit",
            "|_| true",
        )],
        test: "all::streams::transactions::model::",
    },
    Mutation {
        what: "transactions: a late abort hits the next transaction",
        edits: &[(
            "streams/append/planner/transactions.rs",
            "state.since_lsn == first_lsn",
            "state.since_lsn >= first_lsn",
        )],
        test: "all::streams::transactions::timeouts::a_late_abort",
    },
    Mutation {
        what: "transactions: a new leader continues the timeouts",
        edits: &[(
            "streams/retention/expiry.rs",
            "ExpiryState { clock, ..",
            "ExpiryState { clock, transactions: std::mem::take(&mut self.transactions), ..",
        )],
        test: "all::streams::transactions::timeouts::a_new_leader",
    },
    Mutation {
        what: "transactions: an earlier connection ends the transaction",
        edits: &[(
            "streams/append/planner/transactions.rs",
            "if client.number < client.oldest_allowed(connection)",
            "if client.number < client.oldest_allowed(connection) && false",
        )],
        test: "all::streams::transactions::ending::a_late_end",
    },
    Mutation {
        what: "transactions: only the first connection is kept",
        edits: &[(
            "streams/table/transactions.rs",
            "*connection = *later;",
            "let _ = (connection, later);",
        )],
        test: "all::streams::transactions::ending::a_late_end",
    },
    Mutation {
        what: "transactions: a new leader trusts its old connections",
        edits: &[(
            "streams/append/planner/transactions.rs",
            "else { self.first_number }",
            "else { 0 }",
        )],
        test: "all::streams::transactions::ending::a_late_end",
    },
    Mutation {
        what: "transactions: the next leader accepts a checked request",
        edits: &[("streams/append/submit.rs", "|led| led != epoch", "|_| false")],
        test: "all::streams::transactions::ending::a_request_is_bound",
    },
    Mutation {
        what: "transactions: an uncommitted end moves the stable end",
        edits: &[(
            "streams/table/undo.rs",
            "clone.change_extras(|extras| extras.shares.set(*key, before));",
            "let _ = (clone, key, before);",
        )],
        test: "all::streams::transactions::ending::an_end_counts",
    },
    Mutation {
        what: "transactions: a pending offset is not reported",
        edits: &[(
            "streams/table/info.rs",
            "self.pending_consumers(filter).cloned().collect()",
            "Vec::new()",
        )],
        test: "all::streams::transactions::model::",
    },
    Mutation {
        what: "transactions: a reader passes the stable end",
        edits: &[(
            "streams/queries/transactions.rs",
            "records.stable_end()",
            "records.stable_end() + 1",
        )],
        test: "all::streams::transactions::ending::a_hole_carries",
    },
    Mutation {
        what: "transactions: a pass reads open records",
        edits: &[(
            "streams/cleaning/pass.rs",
            "start..stream.stable_end()",
            "start..stream.next_sequence",
        )],
        test: "all::streams::transactions::by_key::an_open_record",
    },
    Mutation {
        what: "transactions: open records make a pass due",
        edits: &[(
            "streams/cleaning/schedule.rs",
            "stable_end: stream.stable_end(),",
            "stable_end: stream.next_sequence,",
        )],
        test: "all::streams::transactions::by_key::open_records_make",
    },
    Mutation {
        what: "transactions: a pass keeps the markers",
        edits: &[("streams/cleaning/pass.rs", "if is_marker &&", "if is_marker && false &&")],
        test: "all::streams::transactions::by_key::a_pass_removes",
    },
    Mutation {
        what: "transactions: an abort cancels a pass",
        edits: &[(
            "streams/table/holes.rs",
            "self.revise(self.key_revision())",
            "self.revise(lsn)",
        )],
        test: "all::streams::transactions::by_key::an_abort_cancels",
    },
    Mutation {
        what: "transactions: the erasure of a key passes the stable end",
        edits: &[(
            "streams/key_erasure.rs",
            "let stable_end = stream.stable_end();",
            "let stable_end = stream.next_sequence;",
        )],
        test: "all::streams::transactions::by_key::the_erasure",
    },
    Mutation {
        what: "transactions: a branch inherits open records",
        edits: &[(
            "streams/append/conditions.rs",
            "if next_sequence > source.stable_end() {",
            "if false {",
        )],
        test: "all::streams::transactions::ending::a_branch",
    },
    Mutation {
        what: "transactions: a producer of another timeline commits",
        edits: &[(
            "streams/append/planner/transactions.rs",
            "if table.is_restored(state) {",
            "if false {",
        )],
        test: "all::streams::transactions::fencing::a_truncation",
    },
    Mutation {
        what: "transactions: another timeline gives an epoch twice",
        edits: &[("streams/append/planner/transactions.rs", "if is_restored || owner", "if owner")],
        test: "all::streams::transactions::fencing::a_truncation",
    },
    Mutation {
        what: "transactions: a transaction of another timeline stays open",
        edits: &[("streams/retention/expiry/overdue.rs", "table.is_restored(state)", "false")],
        test: "all::streams::transactions::fencing::a_truncation",
    },
    Mutation {
        what: "transactions: an accepted loss fences nobody",
        edits: &[(
            "streams/table/apply.rs",
            "self.fence_transactional_ids(lsn);",
            "if false { self.fence_transactional_ids(lsn); }",
        )],
        test: "all::streams::transactions::fencing::an_accepted_loss",
    },
    Mutation {
        what: "transactions: the holes of aborts count for the limits",
        edits: &[("streams/table/holes.rs", "if is_exempt {", "if is_exempt && false {")],
        test: "unit::the_holes_of_aborts",
    },
    Mutation {
        what: "transactions: open records do not count for the limit of holes",
        edits: &[(
            "streams/table/holes.rs",
            "self.hole_bytes.aborted + self.transactions.range_bytes",
            "self.hole_bytes.aborted",
        )],
        test: "all::streams::transactions::limits::aborts_stop_at_the_limit",
    },
    Mutation {
        what: "transactions: dropped holes stay in the table",
        edits: &[(
            "streams/retention/expiry/due.rs",
            "Limit::OfLog => true,",
            "Limit::OfLog => false,",
        )],
        test: "all::streams::transactions::retention::the_holes_that",
    },
    Mutation {
        what: "transactions: an id with an open transaction makes space",
        edits: &[(
            "streams/table/transactions.rs",
            "self.transactions.idle.first()?",
            "self.transactions.open.first()?",
        )],
        test: "all::streams::transactions::limits::the_id_that",
    },
    Mutation {
        what: "transactions: a rollback keeps a share",
        edits: &[(
            "streams/table/undo.rs",
            "self.set_share(slot, key, before.map(|share| *share));",
            "let _ = (slot, key, before);",
        )],
        test: "all::streams::transactions::storage::steps_that",
    },
    Mutation {
        what: "transactions: a share outlives a lost beginning",
        edits: &[(
            "streams/table/transactions.rs",
            "if !state.is_open() {",
            "if !state.is_open() && false {",
        )],
        test: "unit::no_share_outlives",
    },
    Mutation {
        what: "transactions: the holes of aborts have no limit",
        edits: &[(
            "streams/append/hole_limit.rs",
            "if log_bytes < bytes_max {",
            "if log_bytes < bytes_max.max(u64::MAX) {",
        )],
        test: "all::streams::transactions::limits::aborts_stop_at_the_limit",
    },
    Mutation {
        what: "transactions: a stream with few holes is refused with the others",
        edits: &[(
            "streams/append/hole_limit.rs",
            "bytes_max.saturating_add(bytes_max / 8)",
            "bytes_max",
        )],
        test: "all::streams::transactions::limits::streams_with_many_holes_are_refused",
    },
    Mutation {
        what: "transactions: the limit of holes refuses an offset",
        edits: &[(
            "streams/append/hole_limit.rs",
            "part.record_count() > 0",
            "part.record_count() > 0 || true",
        )],
        test: "all::streams::transactions::limits::aborts_stop_at_the_limit",
    },
];
