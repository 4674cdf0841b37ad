//! A register in memory, for tests and for several nodes in one process.
//!
//! The register is lost with the process. That loses no records, because each node persists its
//! votes.

use parking_lot::Mutex;

use super::register::{Answer, ConfigStore, Outcome, Register, StoreError, Versioned};

/// A register in memory. Tests can make it fail.
#[derive(Debug, Default)]
pub struct MemoryStore {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    content: Versioned,
    fails_requests: bool,
}

// A panic under the lock leaves the data intact.
impl std::panic::RefUnwindSafe for MemoryStore {}

impl MemoryStore {
    /// Sets whether requests succeed from now on.
    pub fn set_answers(&self, answers: bool) {
        self.state.lock().fails_requests = !answers;
    }

    /// The current content, even if requests fail.
    #[must_use]
    pub fn held(&self) -> Versioned {
        self.state.lock().content.clone()
    }

    fn respond<T>(&self, operation: impl FnOnce(&mut Versioned) -> T + Send) -> Answer<'static, T>
    where
        T: Send + 'static,
    {
        let mut state = self.state.lock();
        let result = if state.fails_requests {
            Err(StoreError("the in-memory store was disabled by `set_answers`".to_owned()))
        } else {
            Ok(operation(&mut state.content))
        };
        Box::pin(std::future::ready(result))
    }
}

impl ConfigStore for MemoryStore {
    fn read(&self) -> Answer<'_, Versioned> {
        self.respond(|content| content.clone())
    }

    fn compare_and_set(&self, version: u64, register: Register) -> Answer<'_, Outcome> {
        self.respond(|content| {
            if content.version != version {
                return Outcome::Changed;
            }
            *content = Versioned { version: version + 1, register };
            Outcome::Set
        })
    }
}
