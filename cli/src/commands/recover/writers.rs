//! Watches the backup, to detect that the old cluster still runs although this node cannot reach
//! it: its leader keeps writing there. [`Silence`] decides, and this file has the clock.

use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use cairnlog_backup::recovery::{Silence, Watched};
use cairnlog_backup::{Store, StoreError};

use super::facts::Writers;
use crate::output::print_message;

const POLL_PAUSE: Duration = Duration::from_secs(2);

/// The folders of a backup, as they were when the command began.
pub(super) struct Watch {
    folders: Vec<Folder>,
    /// When the last of the first reads ended.
    began_at: Instant,
}

struct Folder {
    store: Arc<dyn Store>,
    silence: Silence,
}

impl Watch {
    /// `interval` is the configured interval of the backup.
    pub(super) fn begin(
        stores: Vec<Arc<dyn Store>>,
        interval: Duration,
    ) -> Result<Watch, StoreError> {
        let mut folders = Vec::new();
        for store in stores {
            folders.push(Folder { silence: Silence::begin(&*store, interval)?, store });
        }
        Ok(Watch { folders, began_at: Instant::now() })
    }

    /// Watches until a server writes, the store fails, or every lease has ended.
    pub(super) fn finish(&self) -> Writers {
        let mut is_announced = false;
        loop {
            let left = match self.check() {
                Ok(Watched::Silent) => return Writers::Silent,
                Ok(Watched::Written) => return Writers::Active,
                Ok(Watched::Undecided(left)) => left,
                Err(error) => return Writers::Unknown(error.to_string()),
            };
            if !is_announced {
                let seconds = left.as_millis().div_ceil(1000);
                print_message(format_args!(
                    "watching for {seconds} s whether a server still backs up"
                ));
                is_announced = true;
            }
            sleep(left.min(POLL_PAUSE));
        }
    }

    /// Like [`Watch::finish`], but takes a lease that has not ended for silence.
    pub(super) fn peek(&self) -> Writers {
        match self.check() {
            Ok(Watched::Silent | Watched::Undecided(_)) => Writers::Silent,
            Ok(Watched::Written) => Writers::Active,
            Err(error) => Writers::Unknown(error.to_string()),
        }
    }

    fn check(&self) -> Result<Watched, StoreError> {
        let elapsed = self.began_at.elapsed();
        let mut longest = None;
        for Folder { store, silence } in &self.folders {
            match silence.check(&**store, elapsed)? {
                Watched::Silent => {}
                Watched::Written => return Ok(Watched::Written),
                Watched::Undecided(left) => longest = longest.max(Some(left)),
            }
        }
        Ok(longest.map_or(Watched::Silent, Watched::Undecided))
    }
}
