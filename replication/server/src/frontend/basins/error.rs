//! Why an operation on a basin has failed.

use cairnlog_client::client::error::ClientError;
use thiserror::Error;

use super::NAME_BYTES;
use crate::frontend::{PermissionDenied, ROOT_BASIN};

/// An operation on a basin has failed.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum BasinError {
    /// The client lacks a permission.
    #[error(transparent)]
    Denied(#[from] PermissionDenied),
    /// A log could not be read or changed. The error reports whether a retry can succeed.
    #[error(transparent)]
    Cluster(#[from] ClientError),
    /// No basin can be created with this name.
    #[error(
        "invalid basin name {0:?}: a name must have {min} to {max} lowercase letters, digits and \
         hyphens, and must not begin or end with a hyphen",
        min = NAME_BYTES.start(),
        max = NAME_BYTES.end()
    )]
    Name(String),
    /// The operation would create, change or delete [`ROOT_BASIN`].
    #[error(
        "the basin {ROOT_BASIN:?} stands for all streams, and cannot be created, changed or \
         deleted: choose another name"
    )]
    Root,
    /// The basin was not created, or was deleted.
    #[error("the basin {0:?} was not created, or was deleted")]
    Unknown(String),
    /// The basin was already created.
    #[error("the basin {0:?} already exists: choose another name")]
    Exists(String),
    /// The basin was not created, but streams have its prefix.
    #[error("cannot create the basin {0:?}: streams with its prefix already exist")]
    HasStreams(String),
    /// The cluster has the maximum number of basins, or log 1 has that of streams.
    #[error("cannot create the basin: the limit of {0} basins, or of streams in log 1, is reached")]
    TooMany(usize),
    /// A newer version has stored a configuration that this version does not support.
    #[error("cannot parse the configuration of the basin {0:?}: upgrade this node")]
    Unreadable(String),
}
