//! Mutations of the event loop, which servers and simulated clusters share.

use super::{CLUSTERS, Mutation};

pub(super) const EVENT_LOOP: &[Mutation] = &[
    Mutation {
        what: "event loop: appended records count as durable before they are written",
        edits: &[(
            "server/src/driver/node_loop.rs",
            "        let durable = self.storage.replica().durable_place();\n",
            "        let durable = self.storage.replica().end_place();\n",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "event loop: messages are handled with an older summary of the log",
        edits: &[(
            "server/src/driver/node_loop.rs",
            "            _ => self.summary = self.storage.summary(),\n",
            "            _ => {}\n",
        )],
        test: CLUSTERS,
    },
    Mutation {
        what: "event loop: a leader does not notice that its log changes",
        edits: &[(
            "server/src/driver/node_loop.rs",
            "            Operation::Begin(_) => self.log_wakeup.set_listening(true),\n",
            "",
        )],
        test: CLUSTERS,
    },
];
