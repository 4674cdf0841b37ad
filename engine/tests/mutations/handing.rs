//! Mutations of group commit between threads. The model checker detects them.

use super::{INTERLEAVINGS, Mutation};

pub(super) const HANDING: &[Mutation] = &[
    Mutation {
        what: "the waiter that is asked to write is not woken",
        edits: &[("wal/commit.rs", "self.state.wake_one();", "")],
        test: INTERLEAVINGS,
    },
    Mutation {
        what: "a write request forgets the threads that already wait",
        edits: &[(
            "wal/commit.rs",
            "self.try_transition(WRITE_REQUESTED, AWAITED)",
            "self.try_transition(WRITE_REQUESTED, PENDING)",
        )],
        test: INTERLEAVINGS,
    },
    Mutation {
        what: "the end of a batch wakes only the thread that was asked to write",
        edits: &[("wal/commit.rs", "if before != PENDING {", "if before == WRITE_REQUESTED {")],
        test: INTERLEAVINGS,
    },
    Mutation {
        what: "a task is registered without checking the end of the batch again",
        edits: &[(
            "wal/commit.rs",
            "self.try_result().map_or(Poll::Pending, Poll::Ready)",
            "Poll::Pending",
        )],
        test: INTERLEAVINGS,
    },
    Mutation {
        what: "the tasks are taken before the end of the batch is visible",
        edits: &[
            (
                "wal/commit.rs",
                "let before = self.state.swap(",
                "let tasks = std::mem::take(&mut *self.tasks.lock()); let before = self.state.swap(",
            ),
            (
                "wal/commit.rs",
                "let tasks = std::mem::take(&mut *self.tasks.lock());\n        for",
                "for",
            ),
        ],
        test: INTERLEAVINGS,
    },
    Mutation {
        what: "a failure is stored after it is visible",
        edits: &[
            ("wal/commit.rs", "let _ = self.failure.set(error);", "failure = Some(error);"),
            (
                "wal/commit.rs",
                "let state = match result {",
                "let mut failure = None; let state = match result {",
            ),
            (
                "wal/commit.rs",
                "self.state.wake_all();",
                "self.state.wake_all(); if let Some(error) = failure { let _ = self.failure.set(error); }",
            ),
        ],
        test: INTERLEAVINGS,
    },
    Mutation {
        what: "a writer that stops asks no other thread to write",
        edits: &[(
            "log/committer.rs",
            "Some(next_commit) => next_commit.request_write(),",
            "Some(_) => {}",
        )],
        test: INTERLEAVINGS,
    },
    Mutation {
        what: "a writer that stops does not wake the commit thread",
        edits: &[(
            "log/committer.rs",
            "None if has_pending => self.commit_waker.wake_if_sleeping(),",
            "None if has_pending => {}",
        )],
        test: INTERLEAVINGS,
    },
    Mutation {
        what: "the commit thread marks itself as sleeping after it checked for work",
        edits: &[(
            "log/commit_thread.rs",
            "self.commit_waker.is_sleeping.store(true, Ordering::SeqCst);\n        drop(state);",
            "drop(state);\n        self.commit_waker.is_sleeping.store(true, Ordering::SeqCst);",
        )],
        test: INTERLEAVINGS,
    },
    Mutation {
        what: "a batch ends before its durable LSN is published",
        edits: &[("log/committer.rs", "finished.add(commit, Ok(()));", "commit.finish(Ok(()));")],
        test: INTERLEAVINGS,
    },
    Mutation {
        what: "progress is checked before the generation is read",
        edits: &[
            (
                "wal/progress.rs",
                "let generation = self.generation.load(Ordering::SeqCst);\n            if let",
                "if let",
            ),
            (
                "wal/progress.rs",
                "let timeout = deadline.map(",
                "let generation = self.generation.load(Ordering::SeqCst); let timeout = deadline.map(",
            ),
        ],
        test: INTERLEAVINGS,
    },
    Mutation {
        what: "a thread exits although its worker was woken meanwhile",
        edits: &[("log/worker.rs", "if self.is_woken() {", "if self.is_woken() && false {")],
        test: INTERLEAVINGS,
    },
    Mutation {
        what: "a signal is raised without the lock",
        edits: &[(
            "log/signals.rs",
            "drop(self.lock.lock());\n            self.changed",
            "self.changed",
        )],
        test: INTERLEAVINGS,
    },
];
