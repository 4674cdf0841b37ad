//! The budgets and shared reads that all front ends of a process have in common.

use super::shared::SharedReads;
use crate::frontend::memory::MemoryBudget;

/// What the connections of all front ends share. Create one value for the process, and give each
/// front end a clone: the limits then hold for all protocols together.
///
/// Requests and responses have separate budgets, so that slow readers cannot block appends. By
/// default, each budget is 128 MiB.
#[derive(Clone, Debug, Default)]
pub struct Resources {
    request_memory: MemoryBudget,
    response_memory: MemoryBudget,
    shared_reads: SharedReads,
}

impl Resources {
    /// Resources with custom budgets.
    #[must_use]
    pub fn new(request_memory: MemoryBudget, response_memory: MemoryBudget) -> Resources {
        Resources { request_memory, response_memory, shared_reads: SharedReads::default() }
    }

    /// The budget for requests that are being received or processed.
    #[must_use]
    pub fn request_memory(&self) -> &MemoryBudget {
        &self.request_memory
    }

    /// The budget for responses that clients have not received yet.
    #[must_use]
    pub fn response_memory(&self) -> &MemoryBudget {
        &self.response_memory
    }

    pub(super) fn shared_reads(&self) -> &SharedReads {
        &self.shared_reads
    }
}
