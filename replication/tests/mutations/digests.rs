//! Mutations of what the two versions of digest files cover.

use super::Mutation;

pub(super) const DIGESTS: &[Mutation] = &[
    Mutation {
        what: "digests: version 1 covers envelopes",
        edits: &[(
            "commands/digest/file.rs",
            "Version::Bodies => &[],",
            "Version::Bodies => record.envelope.encoded(),",
        )],
        test: "all::only_a_digest_of_version_2_covers_the_envelope",
    },
    Mutation {
        what: "digests: version 2 leaves envelopes out",
        edits: &[("commands/digest/file.rs", "self.context.update(envelope);", "")],
        test: "all::only_a_digest_of_version_2_covers_the_envelope",
    },
    Mutation {
        what: "digests: a new file gets version 1 although the log has envelopes",
        edits: &[(
            "commands/digest/subject.rs",
            "return Ok(Version::WholeRecords);",
            "return Ok(Version::Bodies);",
        )],
        test: "all::a_digest_file_keeps_its_version",
    },
    Mutation {
        what: "digests: `digest` does not report that it covers bodies only",
        edits: &[("commands/digest.rs", "if is_bodies_only {", "if false {")],
        test: "all::a_digest_file_keeps_its_version",
    },
    Mutation {
        what: "digests: `verify` does not report that it covers bodies only",
        edits: &[(
            "commands/digest/compare.rs",
            "is_bodies_only |= file.version().omits_part_of(record);",
            "",
        )],
        test: "all::a_digest_file_keeps_its_version",
    },
];
