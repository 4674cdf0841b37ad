//! Decides how much parity, packing and compaction may do in one cycle of the scrub thread: one
//! pass in which each job that is due gets a turn. No I/O, clock or lock.

/// One cycle computes the digest and parity of this many segments, or one while compaction has work
/// or packing is urgent. The scrub and packing get one each.
const PROTECTED_PER_CYCLE: usize = 8;
/// The steps of compaction in one cycle. A segment takes three: the check, the survey and the
/// rewrite.
const JOB_STEPS_PER_CYCLE: usize = 3;
/// The same while compaction is urgent, or behind.
const HURRIED_JOB_STEPS_PER_CYCLE: usize = 12;

/// The work that waits.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Needs {
    pub(super) is_compaction_due: bool,
    /// Compaction is urgent, or behind.
    pub(super) is_compaction_hurried: bool,
    pub(super) is_packing_urgent: bool,
    /// The log packs only by default, not because `Config::pack` is set, and no compacted segment
    /// waits for it.
    pub(super) is_packing_optional: bool,
    /// Segments wait for their parity.
    pub(super) has_unprotected: bool,
}

/// What each job may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shares {
    /// How many segments get their digest and parity.
    pub(super) protected_segments: usize,
    pub(super) compaction_steps: usize,
    /// Whether the cycle packs one segment, in addition to any urgent packing.
    pub(super) packs: bool,
}

/// Divides one cycle. Parity yields to compaction and to urgent packing, and optional packing
/// yields to parity.
pub(super) fn shares(needs: Needs) -> Shares {
    let parity_yields = needs.is_packing_urgent || needs.is_compaction_due;
    let packing_yields = needs.is_packing_optional && needs.has_unprotected;
    Shares {
        protected_segments: if parity_yields { 1 } else { PROTECTED_PER_CYCLE },
        compaction_steps: if needs.is_compaction_hurried {
            HURRIED_JOB_STEPS_PER_CYCLE
        } else {
            JOB_STEPS_PER_CYCLE
        },
        packs: !packing_yields,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_that_free_space_go_first() {
        let quiet = Needs::default();
        let optional = Needs { is_packing_optional: true, ..quiet };
        let compacting = Needs { is_compaction_due: true, ..optional };
        for (needs, protected_segments, compaction_steps, packs) in [
            (quiet, 8, 3, true),
            (optional, 8, 3, true),
            (Needs { has_unprotected: true, ..quiet }, 8, 3, true),
            (Needs { has_unprotected: true, ..optional }, 8, 3, false),
            (Needs { is_packing_urgent: true, ..optional }, 1, 3, true),
            (compacting, 1, 3, true),
            (Needs { is_compaction_hurried: true, ..compacting }, 1, 12, true),
        ] {
            let expected = Shares { protected_segments, compaction_steps, packs };
            assert_eq!(shares(needs), expected, "{needs:?}");
        }
    }
}
