//! The status of a node.
//!
//! The crate root re-exports what programs use; this module's own public names are deprecated,
//! except for [`Role`].

pub(crate) mod report;

pub use self::report::Role;
#[allow(deprecated, reason = "they are released")]
pub use crate::compat::status::{AtRisk, FollowerStatus, MismatchStatus, Status};
