//! What a client may do to which streams.
//!
//! Invariants
//!  PERMISSIONS-1. Permissions are revoked as soon as their token expires, changes or is removed
//!      from the token file, even during a request. Test: `permissions_end_with_their_token`.

use std::sync::{Arc, Weak};

use thiserror::Error;

use super::tokens::Token;

/// A kind of operation on a stream. No permission implies another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Permission {
    /// Read records, and see that the stream exists.
    Read,
    /// Append records, and close the stream.
    Append,
    /// Create, configure and delete the stream.
    Manage,
}

impl Permission {
    fn verb(self) -> &'static str {
        match self {
            Permission::Read => "read",
            Permission::Append => "append to",
            Permission::Manage => "create or delete",
        }
    }
}

/// The permissions of one client, from [`AccessPolicy::authorize`](super::AccessPolicy::authorize).
///
/// [`NodeStreams`](super::NodeStreams) does not know the client. A front end calls
/// [`check`](Self::check) before each operation, and again after each wait for records, because the
/// token may have been revoked in the meantime. The methods that have a `Permissions` parameter
/// apply the permissions themselves.
///
/// | operation | requires |
/// | --- | --- |
/// | describe or read a stream | `Read` |
/// | append records, or close a stream | `Append` |
/// | create, configure or delete a stream | `Manage` |
/// | create a stream with records, or closed | `Manage` and `Append` |
/// | fork a stream | `Manage`, and `Read` for the source |
/// | commit the position of a consumer | `Append` and `Read` |
/// | claim records | [`check_claim`](Self::check_claim) |
/// | list streams | [`list_readable`](super::NodeStreams::list_readable) |
/// | see stream names in a status | [`redact_status`](Self::redact_status) |
#[derive(Clone, Debug)]
pub struct Permissions(Grant);

#[derive(Clone, Debug)]
enum Grant {
    Everything,
    /// Weak, so that the permissions are revoked when the token file drops the token.
    Token(Weak<Token>),
}

impl Permissions {
    /// Every permission for every stream.
    #[must_use]
    pub fn all() -> Permissions {
        Permissions(Grant::Everything)
    }

    /// No permission for any stream: for a client that is served although it is not authorized.
    #[must_use]
    pub fn none() -> Permissions {
        Permissions(Grant::Token(Weak::new()))
    }

    pub(super) fn of_token(token: &Arc<Token>) -> Permissions {
        Permissions(Grant::Token(Arc::downgrade(token)))
    }

    /// Whether the client has `permission` for `stream`.
    ///
    /// Permissions are granted for prefixes, so the result also holds for every name that begins
    /// with `stream`. Pass `""` to check all streams.
    #[must_use]
    pub fn allows(&self, permission: Permission, stream: &str) -> bool {
        match &self.0 {
            Grant::Everything => true,
            Grant::Token(token) => {
                let Some(token) = token.upgrade() else { return false };
                !token.has_expired() && grants(&token, permission, stream)
            }
        }
    }

    /// Requires `permission` for `stream`, or for all streams with that prefix.
    ///
    /// # Errors
    /// The client lacks the permission, or its token is no longer valid.
    pub fn check(&self, permission: Permission, stream: &str) -> Result<(), PermissionDenied> {
        if self.allows(permission, stream) {
            return Ok(());
        }
        Err(PermissionDenied { permission, stream: stream.to_owned() })
    }

    /// Requires the permissions to obtain, renew or release a claim on a stream, or on all streams
    /// with that prefix. A worker reads records, and appends to commit its consumer's position.
    ///
    /// # Errors
    /// The client lacks one of the two permissions, or its token is no longer valid.
    pub fn check_claim(&self, stream: &str) -> Result<(), PermissionDenied> {
        self.check(Permission::Read, stream)?;
        self.check(Permission::Append, stream)
    }

    /// The prefixes that the client may read, sorted, for listing its streams. No prefix in the
    /// result begins with another one, so no stream is listed twice.
    #[must_use]
    pub fn readable_prefixes(&self) -> Vec<String> {
        let mut prefixes = match &self.0 {
            Grant::Everything => vec![String::new()],
            Grant::Token(token) => match token.upgrade() {
                Some(token) if !token.has_expired() => token.read.clone(),
                _ => Vec::new(),
            },
        };
        prefixes.sort_unstable();
        // After sorting, a prefix directly precedes the longer prefixes that it covers.
        prefixes.dedup_by(|next, kept| next.starts_with(kept.as_str()));
        prefixes
    }
}

/// Whether one of the token's prefixes for `permission` is a prefix of `stream`.
fn grants(token: &Token, permission: Permission, stream: &str) -> bool {
    let prefixes = match permission {
        Permission::Read => &token.read,
        Permission::Append => &token.append,
        Permission::Manage => &token.manage,
    };
    prefixes.iter().any(|prefix| stream.starts_with(prefix.as_str()))
}

/// A client lacks a permission. A retry with the same token fails too.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("the token has no permission to {} the stream {stream:?}", .permission.verb())]
#[non_exhaustive]
pub struct PermissionDenied {
    /// The permission that the operation requires.
    pub permission: Permission,
    /// The stream, or the prefix, that the operation is about.
    pub stream: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader_of(prefixes: &[&str]) -> Arc<Token> {
        let read = prefixes.iter().map(|prefix| (*prefix).to_owned()).collect();
        Arc::new(Token { read, ..Token::default() })
    }

    #[test]
    fn a_permission_covers_a_prefix() {
        let token = reader_of(&["orders/"]);
        let permissions = Permissions::of_token(&token);
        assert!(permissions.allows(Permission::Read, "orders/eu"));
        assert!(!permissions.allows(Permission::Read, "order"));
        assert!(!permissions.allows(Permission::Read, ""));

        let denied = permissions.check(Permission::Append, "orders/eu").unwrap_err();
        assert_eq!(
            denied.to_string(),
            "the token has no permission to append to the stream \"orders/eu\""
        );
    }

    /// PERMISSIONS-1.
    #[test]
    fn permissions_end_with_their_token() {
        let token = reader_of(&[""]);
        let permissions = Permissions::of_token(&token);
        assert!(permissions.allows(Permission::Read, "a"));

        let expires = Some("2020-01-01".to_owned());
        let expired = Arc::new(Token { expires, ..Token::clone(&token) });
        assert!(!Permissions::of_token(&expired).allows(Permission::Read, "a"));
        assert!(Permissions::of_token(&expired).readable_prefixes().is_empty());

        drop(token);
        assert!(!permissions.allows(Permission::Read, "a"));
        assert!(permissions.readable_prefixes().is_empty());
    }

    #[test]
    fn readable_prefixes_do_not_overlap() {
        let token = reader_of(&["b/", "a/x", "a/", "a/"]);
        assert_eq!(Permissions::of_token(&token).readable_prefixes(), ["a/", "b/"]);
        assert_eq!(Permissions::all().readable_prefixes(), [""]);
    }
}
