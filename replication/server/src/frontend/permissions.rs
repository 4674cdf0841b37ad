//! What a client may do to which streams.
//!
//! There are two kinds of token. A token of the token file ("the file") has permissions for
//! prefixes and for exact names. An issued token was created through the API with a token of the
//! file, its issuer, and has a scope: the operations, basins and streams that it allows. A basin is
//! the streams whose names begin with `BASIN/`.
//!
//! Invariants
//!  PERMISSIONS-1. Permissions are those that the token file gives to their secret at present, even
//!      during a request. Test: `permissions_follow_their_secret`.
//!  PERMISSIONS-2. An issued token passes only checks of an [`Operation`], and only if both its
//!      scope and the present permissions of its issuer allow that. Test:
//!      `a_token_has_no_more_than_its_issuer` in cli/tests/http/s2/tokens.rs.
//!  PERMISSIONS-3. An exact name passes no check of a prefix. Test:
//!      `an_exact_name_is_no_prefix`.

mod readable;

use std::fmt;
use std::sync::Arc;

use cairnlog_client::wire::exact_names::matches_exact_name;
use thiserror::Error;

pub(super) use self::readable::ReadableNames;
use super::scope::{NameSet, Operation};
use super::tokens::issued::IssuedToken;
use super::tokens::{Token, TokenHandle};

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

/// What a check is about.
#[derive(Clone, Copy)]
enum Names<'a> {
    One(&'a str),
    /// All names that begin with this text.
    Prefix(&'a str),
}

/// The permissions that a token of the file needs for an operation.
fn required_for(operation: Operation) -> &'static [Permission] {
    match operation {
        Operation::ListBasins
        | Operation::GetBasinConfig
        | Operation::ListStreams
        | Operation::GetStreamConfig
        | Operation::CheckTail
        | Operation::Read => &[Permission::Read],
        Operation::Append | Operation::Fence => &[Permission::Append],
        Operation::Trim => &[Permission::Append, Permission::Manage],
        _ => &[Permission::Manage],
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
/// | read or claim by prefix | the same, but with [`check_prefix`](Self::check_prefix) |
/// | list streams | [`list_readable`](super::NodeStreams::list_readable) |
/// | see stream names in a status | [`redact_status`](Self::redact_status) |
///
/// A front end that accepts issued tokens calls [`check_operation`](Self::check_operation) instead,
/// because `check` denies them everything.
#[derive(Clone, Debug)]
pub struct Permissions(Grant);

/// Where the permissions come from.
#[derive(Clone, Debug)]
enum Grant {
    /// No token is needed.
    Everything,
    /// An entry of the token file, as it is at each check.
    Token(TokenHandle),
    /// A copy of an entry, which came with a request that another node has forwarded.
    Forwarded(Arc<Token>),
    /// An issued token, and the entry of its issuer.
    Issued { token: Arc<IssuedToken>, issuer: TokenHandle },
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
        Permissions(Grant::Token(TokenHandle::default()))
    }

    pub(super) fn of_token(token: TokenHandle) -> Permissions {
        Permissions(Grant::Token(token))
    }

    pub(super) fn of_issued(token: Arc<IssuedToken>, issuer: TokenHandle) -> Permissions {
        Permissions(Grant::Issued { token, issuer })
    }

    /// The client's token, if it is an issued one.
    #[must_use]
    pub fn issued_token(&self) -> Option<&IssuedToken> {
        match &self.0 {
            Grant::Issued { token, .. } => Some(token),
            _ => None,
        }
    }

    /// Whether the client's token, or its issuer, has expired or is missing from the token file. If
    /// the entry is put back, the permissions are valid again. Also true while they are
    /// [unavailable](Self::is_unavailable).
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        !self.is_unrestricted() && self.token_or_issuer().is_none()
    }

    /// Whether the permissions of a stored token cannot be known at present. They then allow
    /// nothing, and the client should get an error that makes it try again.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        self.token_handle().is_some_and(TokenHandle::is_unavailable)
    }

    /// Whether the client's token, or its issuer, is stored in the log.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        self.token_handle().and_then(TokenHandle::stored_in).is_some()
    }

    /// Completes when `is_lost` holds, which is tested at each change of the stored tokens. It ends
    /// the waits of a client at once. For other permissions than those of a stored token, it never
    /// completes.
    pub async fn until_lost(&self, is_lost: impl Fn(&Permissions) -> bool) {
        let Some(table) = self.token_handle().and_then(TokenHandle::stored_in) else {
            return std::future::pending().await;
        };
        loop {
            // Boxed, so that other clients hold no memory for it.
            let changed = Box::pin(table.changed());
            if is_lost(self) {
                return;
            }
            changed.await;
        }
    }

    fn token_handle(&self) -> Option<&TokenHandle> {
        match &self.0 {
            Grant::Token(handle) | Grant::Issued { issuer: handle, .. } => Some(handle),
            Grant::Everything | Grant::Forwarded(_) => None,
        }
    }

    pub(super) fn is_unrestricted(&self) -> bool {
        matches!(self.0, Grant::Everything)
    }

    /// The client's token, if it is a valid token of the file.
    pub(super) fn file_token(&self) -> Option<Arc<Token>> {
        self.token_or_issuer().filter(|_| self.issued_token().is_none())
    }

    /// The token of the file from which the permissions derive, if it is still valid.
    pub(crate) fn token_or_issuer(&self) -> Option<Arc<Token>> {
        match &self.0 {
            Grant::Everything => None,
            Grant::Token(token) => token.current(),
            Grant::Forwarded(token) => Some(Arc::clone(token)),
            Grant::Issued { issuer, .. } => issuer.current().filter(|issuer| issuer.issue),
        }
    }

    /// Whether the client has `permission` for the one name `stream`.
    ///
    /// A permission for partition 0 of a topic holds for all its partitions. For other names that
    /// begin with `stream`, ask [`allows_prefix`](Self::allows_prefix).
    #[must_use]
    pub fn allows(&self, permission: Permission, stream: &str) -> bool {
        self.allows_names(permission, Names::One(stream))
    }

    /// Whether the client has `permission` for every name that begins with `prefix`. Pass `""` to
    /// check all streams.
    #[must_use]
    pub fn allows_prefix(&self, permission: Permission, prefix: &str) -> bool {
        self.allows_names(permission, Names::Prefix(prefix))
    }

    /// Requires `permission` for every name that begins with `prefix`.
    ///
    /// # Errors
    /// The client lacks the permission, or its token is no longer valid.
    pub fn check_prefix(
        &self,
        permission: Permission,
        prefix: &str,
    ) -> Result<(), PermissionDenied> {
        if self.allows_prefix(permission, prefix) {
            return Ok(());
        }
        Err(self.denial(permission, Names::Prefix(prefix)))
    }

    /// Whether the client may see the names, sizes and lag of all streams.
    #[must_use]
    pub fn may_monitor(&self) -> bool {
        self.allows_prefix(Permission::Read, "") || self.is_monitor()
    }

    /// Whether the client's token has `monitor`. Unlike the permission to read all streams, that
    /// also shows other clients, and groups without offsets.
    #[must_use]
    pub fn is_monitor(&self) -> bool {
        self.file_token().is_some_and(|token| token.monitor)
    }

    fn allows_names(&self, permission: Permission, names: Names<'_>) -> bool {
        self.issued_token().is_none() && self.file_allows(permission, names)
    }

    /// Like `allows_names`, but with the permissions of the issuer for an issued token.
    fn file_allows(&self, permission: Permission, names: Names<'_>) -> bool {
        self.is_unrestricted()
            || self.token_or_issuer().is_some_and(|token| grants(&token, permission, names))
    }

    /// Requires `permission` for the one name `stream`.
    ///
    /// # Errors
    /// The client lacks the permission, or its token is no longer valid.
    pub fn check(&self, permission: Permission, stream: &str) -> Result<(), PermissionDenied> {
        if self.allows(permission, stream) {
            return Ok(());
        }
        Err(self.denial(permission, Names::One(stream)))
    }

    /// The error for a permission that the token file does not grant.
    fn denial(&self, permission: Permission, names: Names<'_>) -> PermissionDenied {
        let (Names::One(stream) | Names::Prefix(stream)) = names;
        let subject =
            if matches!(names, Names::Prefix(_)) { Subject::Prefix } else { Subject::Stream };
        let lack = if self.is_revoked() { Lack::ValidToken } else { Lack::Permission };
        let lack = if self.is_unavailable() { Lack::AvailableToken } else { lack };
        let token_name = self.file_token().map(|token| token.name.clone());
        PermissionDenied { permission, stream: stream.to_owned(), subject, lack, token_name }
    }

    /// Requires the right to an operation on the stream with this full name.
    ///
    /// # Errors
    /// The client lacks the right, or its token is no longer valid.
    pub fn check_operation(
        &self,
        operation: Operation,
        stream: &str,
    ) -> Result<(), PermissionDenied> {
        self.check_scope(operation, stream, |token| token.scope.has_stream(stream))?;
        self.check_file(operation, Names::One(stream))
    }

    /// Requires the right to an operation on a basin. A token of the file needs its permission for
    /// all streams of the basin, and an issued token changes no basin if its scope has only some.
    ///
    /// # Errors
    /// The client lacks the right, or its token is no longer valid.
    pub fn check_basin(&self, operation: Operation, basin: &str) -> Result<(), PermissionDenied> {
        let folder = format!("{basin}/");
        self.check_scope(operation, &folder, |token| token.scope.has_basin_for(operation, basin))?;
        self.check_file(operation, Names::Prefix(&folder))
    }

    /// Requires the right to list basins, or the streams with a prefix. Only an issued token can
    /// lack it: for other clients, a list merely leaves out what they may not read.
    ///
    /// # Errors
    /// The scope lacks the operation, or the basin of the streams.
    pub fn check_list(&self, operation: Operation, prefix: &str) -> Result<(), PermissionDenied> {
        self.check_scope(operation, prefix, |token| {
            operation != Operation::ListStreams || token.scope.has_basin_of(prefix)
        })
    }

    /// Checks the scope of an issued token. `has_name` tells whether it includes `stream`.
    fn check_scope(
        &self,
        operation: Operation,
        stream: &str,
        has_name: impl FnOnce(&IssuedToken) -> bool,
    ) -> Result<(), PermissionDenied> {
        let Some(token) = self.issued_token() else { return Ok(()) };
        let lack = if !token.scope.has_operation(operation) {
            Lack::Operation(operation)
        } else if !has_name(token) {
            Lack::Name
        } else {
            return Ok(());
        };
        let permission = required_for(operation)[0];
        Err(PermissionDenied {
            permission,
            stream: stream.to_owned(),
            subject: Subject::Stream,
            lack,
            token_name: None,
        })
    }

    /// Checks that the token file grants all permissions that `operation` needs: to the client's
    /// token, or to the issuer of an issued one.
    fn check_file(&self, operation: Operation, names: Names<'_>) -> Result<(), PermissionDenied> {
        for &permission in required_for(operation) {
            if !self.file_allows(permission, names) {
                let mut denial = self.denial(permission, names);
                if self.issued_token().is_some() && !denial.is_unavailable() {
                    denial.lack = Lack::PermissionOfIssuer;
                }
                return Err(denial);
            }
        }
        Ok(())
    }

    /// Requires the permissions to obtain, renew or release a claim on one stream. A worker reads
    /// records, and appends to commit its consumer's position.
    ///
    /// # Errors
    /// The client lacks one of the two permissions, or its token is no longer valid.
    pub fn check_claim(&self, stream: &str) -> Result<(), PermissionDenied> {
        self.check(Permission::Read, stream)?;
        self.check(Permission::Append, stream)
    }

    /// The prefixes that the client may read, sorted. No prefix in the result begins with another
    /// one. The client may also read exact names, so list its streams with
    /// [`list_readable`](super::NodeStreams::list_readable).
    #[must_use]
    pub fn readable_prefixes(&self) -> Vec<String> {
        self.readable_names().prefixes
    }

    /// The names for which `allows` grants `Read`.
    pub(super) fn readable_names(&self) -> ReadableNames {
        if self.issued_token().is_some() { ReadableNames::default() } else { self.file_names() }
    }

    /// Like `readable_names`, but those of the issuer for an issued token.
    pub(super) fn file_names(&self) -> ReadableNames {
        if self.is_unrestricted() {
            return ReadableNames::all();
        }
        let Some(token) = self.token_or_issuer() else { return ReadableNames::default() };
        ReadableNames::new(token.read.clone(), token.read_exact.clone())
    }

    /// The names that begin with `prefix` and that the scope of an issued token allows to list.
    /// Those of them that are among the `file_names` may be listed.
    pub(super) fn listable_names(&self, prefix: &str) -> Option<NameSet> {
        match self.issued_token() {
            None => Some(NameSet::Prefix(prefix.to_owned())),
            Some(token) if token.scope.has_operation(Operation::ListStreams) => {
                token.scope.streams_with_prefix(prefix)
            }
            Some(_) => None,
        }
    }
}

/// A copy of what [`Permissions::allows`] grants at present, to send with one request to another
/// node. The copy omits the hash of the secret. `None` stands for all permissions.
#[must_use]
pub fn forwarded_token(permissions: &Permissions) -> Option<Token> {
    let token = Arc::unwrap_or_clone(permissions.file_token().unwrap_or_default());
    let token = Token { sha256: String::new(), issue: false, ..token };
    (!permissions.is_unrestricted()).then_some(token)
}

/// The reverse of [`forwarded_token`].
#[must_use]
pub fn forwarded_permissions(token: Option<Token>) -> Permissions {
    Permissions(token.map_or(Grant::Everything, |token| Grant::Forwarded(Arc::new(token))))
}

/// Whether the token has `permission` for all of `names`.
fn grants(token: &Token, permission: Permission, names: Names<'_>) -> bool {
    let (prefixes, exact) = match permission {
        Permission::Read => (&token.read, &token.read_exact),
        Permission::Append => (&token.append, &token.append_exact),
        Permission::Manage => (&token.manage, &token.manage_exact),
    };
    let covers = |text: &str| prefixes.iter().any(|prefix| text.starts_with(prefix.as_str()));
    match names {
        Names::One(stream) => covers(stream) || matches_exact_name(exact, stream),
        Names::Prefix(prefix) => covers(prefix),
    }
}

/// A client lacks a permission. A retry with the same token fails too, unless the token
/// [is unavailable](Self::is_unavailable).
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub struct PermissionDenied {
    /// The permission that the operation requires.
    pub permission: Permission,
    /// The stream, the prefix or the topic that the operation is about.
    pub stream: String,
    subject: Subject,
    lack: Lack,
    token_name: Option<String>,
}

impl PermissionDenied {
    /// Whether the permissions were [unavailable](Permissions::is_unavailable), so that the client
    /// should try again.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        self.lack == Lack::AvailableToken
    }

    /// The same error for a client that has named a topic, not the stream of its partition.
    #[must_use]
    pub fn for_topic(self, topic: String) -> PermissionDenied {
        PermissionDenied { stream: topic, subject: Subject::Topic, ..self }
    }
}

/// What the name in a [`PermissionDenied`] stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subject {
    Stream,
    Prefix,
    Topic,
}

/// What the client lacks, which selects the error message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lack {
    ValidToken,
    AvailableToken,
    Permission,
    PermissionOfIssuer,
    /// The scope of an issued token lacks the operation.
    Operation(Operation),
    /// The scope of an issued token lacks the stream or its basin.
    Name,
}

impl fmt::Display for PermissionDenied {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = self.permission.verb();
        let stream = &self.stream;
        let what = match self.subject {
            Subject::Stream => "the stream",
            Subject::Prefix => "all streams with the prefix",
            Subject::Topic => "the topic",
        };
        match self.lack {
            Lack::Permission => {
                write!(formatter, "the token has no permission to {verb} {what} {stream:?}")?;
                match &self.token_name {
                    Some(name) => write!(formatter, " (token {name:?})"),
                    None => Ok(()),
                }
            }
            Lack::ValidToken => write!(
                formatter,
                "cannot {verb} {what} {stream:?}: the token was revoked, or has expired"
            ),
            Lack::AvailableToken => write!(
                formatter,
                "cannot {verb} {what} {stream:?}, because the token cannot be checked at \
                 present: try again"
            ),
            Lack::PermissionOfIssuer => write!(
                formatter,
                "the token that issued this one has no permission to {verb} {what} {stream:?}"
            ),
            Lack::Operation(operation) => {
                write!(formatter, "the scope of the token lacks the operation `{operation}`")
            }
            Lack::Name => write!(
                formatter,
                "{stream:?} is outside the scope of the token: its `basins` must match the name \
                 before the first /, and its `streams` the rest"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use tempfile::NamedTempFile;

    use super::*;
    use crate::frontend::tokens::TokenFile;

    /// A token file with at most one entry, and the permissions of that entry's secret.
    struct OneToken {
        path: NamedTempFile,
        file: TokenFile,
        permissions: Permissions,
    }

    impl OneToken {
        fn with(fields: &str) -> OneToken {
            let path = NamedTempFile::new().unwrap();
            let file = TokenFile::open(path.path()).unwrap();
            let permissions = Permissions::of_token(file.handle(&"0".repeat(64)));
            let token = OneToken { path, file, permissions };
            assert!(token.reloads(&entry("first", fields)));
            token
        }

        fn reloads(&self, text: &str) -> bool {
            std::fs::write(self.path.path(), text).unwrap();
            self.file.reload().is_ok()
        }
    }

    fn entry(name: &str, fields: &str) -> String {
        format!("[[token]]\nname = '{name}'\nsha256 = '{}'\n{fields}", "0".repeat(64))
    }

    #[test]
    fn a_permission_covers_a_prefix() {
        let token = OneToken::with("read = 'orders/'");
        let permissions = &token.permissions;
        assert!(permissions.allows(Permission::Read, "orders/eu"));
        assert!(!permissions.allows(Permission::Read, "order"));
        assert!(!permissions.allows(Permission::Read, ""));

        let denied = permissions.check(Permission::Append, "orders/eu").unwrap_err();
        assert_eq!(
            denied.to_string(),
            "the token has no permission to append to the stream \"orders/eu\" (token \"first\")"
        );

        assert!(token.reloads(""));
        let denied = permissions.check(Permission::Read, "orders/eu").unwrap_err();
        assert!(denied.to_string().contains("was revoked"), "{denied}");
    }

    /// PERMISSIONS-1.
    #[test]
    fn permissions_follow_their_secret() {
        let token = OneToken::with("read = 'a'");
        assert!(!token.reloads("[["));
        assert_eq!(token.permissions.readable_prefixes(), ["a"]);

        for (text, readable) in [
            (entry("renamed", "read = ['a', 'b']"), &["a", "b"][..]),
            (String::new(), &[]),
            (entry("back", "read = 'b'"), &["b"]),
            (entry("expired", "read = 'b'\nexpires = 2020-01-01"), &[]),
        ] {
            assert!(token.reloads(&text));
            assert_eq!(token.permissions.readable_prefixes(), readable, "{text}");
            assert_eq!(token.permissions.is_revoked(), readable.is_empty(), "{text}");
        }
    }

    /// PERMISSIONS-3.
    #[test]
    fn an_exact_name_is_no_prefix() {
        let token = OneToken::with("read_exact = ['a', 'a/', '']\nappend_exact = 'b'");
        let permissions = &token.permissions;
        assert!(permissions.allows(Permission::Read, "a~1"));
        assert!(permissions.check_operation(Operation::Append, "b").is_ok());
        assert!(!permissions.allows(Permission::Read, "a-b"));
        assert!(!permissions.allows(Permission::Read, "b"));
        assert!(!permissions.allows(Permission::Manage, "a"));

        assert!(!permissions.may_monitor());
        assert!(permissions.readable_prefixes().is_empty());
        assert!(permissions.check_basin(Operation::GetBasinConfig, "a").is_err());
        assert_eq!(
            permissions.check_prefix(Permission::Read, "a").unwrap_err().to_string(),
            "the token has no permission to read all streams with the prefix \"a\" \
             (token \"first\")"
        );
    }

    /// Release 0.1.5 refuses a token with a field that it does not know.
    #[test]
    fn a_forwarded_token_has_only_the_fields_in_use() {
        let token = OneToken::with("read = 'a'\nissue = true\nmonitor = false\nread_exact = []");
        let json = serde_json::to_string(&forwarded_token(&token.permissions)).unwrap();
        assert_eq!(json, r#"{"name":"first","sha256":"","read":["a"]}"#);

        assert!(token.reloads(&entry("first", "read_exact = 'a'\nmonitor = true")));
        let json = serde_json::to_string(&forwarded_token(&token.permissions)).unwrap();
        let forwarded = forwarded_permissions(serde_json::from_str(&json).unwrap());
        assert!(forwarded.is_monitor() && forwarded.allows(Permission::Read, "a"));
        assert!(!forwarded.allows(Permission::Read, "a-b"));
    }

    #[test]
    fn readable_prefixes_do_not_overlap() {
        let token = OneToken::with("read = ['b/', 'a/x', 'a/', 'a/']");
        assert_eq!(token.permissions.readable_prefixes(), ["a/", "b/"]);
        assert_eq!(Permissions::all().readable_prefixes(), [""]);
    }
}
