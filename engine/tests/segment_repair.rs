//! Repair of a damaged sealed segment from another replica (D6, D11, D15), on simulated disks, in
//! one thread. Whatever the other replica sends, only the original batches get into the log.
//! Afterwards both files are identical.

mod bundles;
mod compacted;
mod damage;
mod headers;
mod meanwhile;
mod pair;
mod sealed;
