//! Checkpoints of the table of streams. `table::encoding` defines their format.
//!
//! `saving` writes the current table, and `earlier` the table of a past LSN. `copied` installs the
//! checkpoint of another replica or of a backup. `audit` finds a wrong checkpoint for a repair.
//! `later` takes the checkpoint by which a full replica frees space. `salvaged` builds a table from
//! what is left of a damaged log. `tiered` reads what the backup of a tiered log has to keep.

pub(super) mod audit;
mod copied;
mod earlier;
mod later;
pub(super) mod salvaged;
pub(super) mod saving;
pub(super) mod tiered;

#[cfg(test)]
mod tests;
