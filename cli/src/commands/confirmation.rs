//! Ends the preview of a change that cannot be undone, which a command prints unless it has
//! `--confirm`.
//!
//! Invariants
//!  CONFIRMATION-1. A preview exits with 0 only if `--dry-run` has asked for it, so no script takes
//!      it for the change. Test: `what_cannot_be_undone_needs_confirm` in
//!      tests/commands/confirmation.rs.

use crate::exit::Failure;
use crate::output::print_message;

/// Gives a preview its last line and its exit code. `printed` is the result of printing it.
pub(super) fn end_preview(printed: Result<(), Failure>, is_dry_run: bool) -> Result<(), Failure> {
    end_preview_with("--confirm", printed, is_dry_run)
}

/// [`end_preview`] for a command whose `--confirm` takes a value, which `flag` includes.
pub(super) fn end_preview_with(
    flag: &str,
    printed: Result<(), Failure>,
    is_dry_run: bool,
) -> Result<(), Failure> {
    printed?;
    let line = format!("nothing was changed: to apply this, run the command again with {flag}");
    if !is_dry_run {
        return Err(Failure::no(line));
    }
    print_message(format_args!("{line} instead of --dry-run"));
    Ok(())
}
