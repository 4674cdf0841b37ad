//! Mutations that show that the oracle of last values notices each kind of wrong cleaning.

use super::Mutation;

const TWIN: &str = "all::last_values::twin::a_cleaned_stream_agrees_with_its_oracle";
const PASS: &str = "streams/cleaning/pass.rs";

pub(super) const KEYS_ORACLE: &[Mutation] = &[
    Mutation {
        what: "keys, oracle: a pass leaves out the record that has filled its map",
        edits: &[(
            PASS,
            "self.removal.cleaned = Some(self.mapped_end);",
            "self.removal.cleaned = Some(self.mapped_end + u64::from(self.is_partial));",
        )],
        test: TWIN,
    },
    Mutation {
        what: "keys, oracle: a pass ignores the lag",
        edits: &[(PASS, "lag_seconds: options.lag_seconds,", "lag_seconds: 0,")],
        test: TWIN,
    },
    Mutation {
        what: "keys, oracle: tombstones stay for ever",
        edits: &[(PASS, "expired_end = Some(dated.sequence);", "expired_end = Some(0);")],
        test: TWIN,
    },
];
