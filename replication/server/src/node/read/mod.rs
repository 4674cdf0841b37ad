//! Serves reads from the replica of the log that is stored on this node.
//!
//! | file | does |
//! | --- | --- |
//! | `cursor` | reads the records of the log or of one stream |
//! | `replays` | lets the reads that are far behind take turns |
//! | `visibility` | decides which records a reader may see, and how long it may wait here |
//! | `following` | detects that this replica no longer follows its leader |
//! | `history` | finds out whether a reader comes from another history of the log |
//! | `view` | describes streams, from committed records only |
//! | `degraded` | hides the records that a leader has acknowledged without a quorum |
//! | `listing` | lists streams in responses of limited size |
//! | `standby` | lists streams on a standby that has lost its leader |
//! | `prefix` | searches the log for the records of all streams of a prefix |
//! | `watched_prefixes` | decides which readers of prefixes a commit concerns |
//! | `watch` | wakes the readers of a stream or a prefix |

pub(crate) mod cursor;
pub(crate) mod degraded;
pub(super) mod following;
pub(super) mod history;
mod listing;
pub(crate) mod prefix;
pub(crate) mod replays;
mod standby;
mod view;
pub(crate) mod visibility;
pub(crate) mod watch;
mod watched_prefixes;
