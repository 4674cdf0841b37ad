//! Tokens that administrators store in the log, so that no file has to be copied to the nodes.
//!
//! Each token is a note in log 1. Its stamp has the digest of the lineage in which it was created
//! or resumed, and the last loss of records that the table of streams had noted in it by then.
//! `following` keeps the policy of a node up to date with these notes.
//!
//! Invariants, with their tests in cli/tests/cluster/tokens.rs
//!  STORED-1. A token with another stamp is suspended, and only a resumption changes that. So a log
//!      that has lost a revocation revives no token. Tests: `a_recovery_suspends_the_tokens`,
//!      and `a_lost_revocation_revives_no_token` in cli/tests/kafka/transactions/recovery.rs.
//!  STORED-2. A change replaces only the version of the note that it has read. So concurrent
//!      changes lose nothing, and undo no revocation. Test: `concurrent_changes_lose_nothing`.
//!  STORED-3. A revocation only deletes a note, which a full disk accepts. Test:
//!      `a_token_is_revoked_on_a_full_disk` in cli/tests/kafka/full_disk.rs.
//!
//! Bounds: [`TOKENS_MAX`] tokens, and one more for each concurrent creation.

mod error;
mod following;

use std::time::Duration;

use cairnlog_client::client::error::ClientError;
use cairnlog_client::wire::json::JsonRequest;
use cairnlog_engine::streams::StreamError;
use cairnlog_engine::streams::server::STORED_TOKENS_PREFIX;
use cairnlog_protocol::history::History;
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

pub use self::error::TokenChangeError;
use super::NodeStreams;
use super::access::AccessPolicy;
use super::notes::{Note, Notes};
use super::tokens::Token;
use super::tokens::change::TokenChange;
use super::tokens::table::StoredToken;
use crate::traffic::changes::{Action, Change};

const TOKENS_MAX: usize = 1000;
/// The JSON of a token, which with its stamp must fit into a note.
const TOKEN_BYTES_MAX: usize = 4000;
/// The stamp of no lineage.
const NO_STAMP: u32 = 0;
/// How often a change begins again because another one came first.
const ATTEMPTS_MAX: usize = 100;
/// The maximum number of replacements in flight, which share their fsync.
const REPLACEMENTS_MAX: usize = 100;
/// A new cluster rises to format level 10 within this time after its nodes have connected.
const LEVEL_WAIT_MAX: Duration = Duration::from_secs(1);
const LEVEL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The text of a note. With an unknown field, it does not parse and is thus invalid: a later
/// version may have restricted the token.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Stamped {
    token: Token,
    lineage: u32,
    #[serde(default)]
    loss_lsn: u64,
}

impl Stamped {
    fn of(note: &Note) -> Option<Stamped> {
        let stamped: Stamped = serde_json::from_str(&note.text).ok()?;
        (stamped.token.name == note.name).then_some(stamped)
    }

    fn text(&self) -> String {
        serde_json::to_string(self).expect("a token has only texts and numbers")
    }

    /// Whether the stamp is that of this lineage, and of the last loss in the token's `note`.
    fn has_stamp(&self, note: &Note, lineage: u32) -> bool {
        self.lineage == lineage && self.loss_lsn == note.loss_lsn
    }

    fn into_stored(self, note: &Note, lineage: u32) -> StoredToken {
        let is_suspended = !self.has_stamp(note, lineage);
        StoredToken { token: self.token, is_suspended }
    }

    async fn replace(&self, notes: &Notes<'_>, note: &Note) -> Result<bool, ClientError> {
        notes.replace(note, &self.text()).await
    }
}

impl StoredToken {
    /// The name of a token's stream in log 1 is this prefix, followed by the token's name.
    #[must_use]
    pub fn stream_prefix() -> String {
        STORED_TOKENS_PREFIX.to_owned()
    }
}

/// The token of a note. One that cannot be parsed has neither a secret nor permissions.
fn token_of(note: &Note, lineage: u32) -> StoredToken {
    match Stamped::of(note) {
        Some(stamped) => stamped.into_stored(note, lineage),
        None => StoredToken { token: Token::named(&note.name), is_suspended: false },
    }
}

impl NodeStreams {
    /// The tokens in the log, ordered by name, with every change that was acknowledged before.
    ///
    /// # Errors
    /// Log 1 has no leader before the deadline.
    pub async fn stored_tokens(&self) -> Result<Vec<StoredToken>, ClientError> {
        let notes = self.token_notes().await?;
        if notes.is_empty() {
            return Ok(Vec::new());
        }
        // The lineage is read second, so that it is never older than the notes.
        let lineage = self.present_stamp().await?;
        Ok(notes.iter().map(|note| token_of(note, lineage)).collect())
    }

    /// Changes the tokens in the log, and returns those that it has changed. The caller has checked
    /// that the client is an administrator.
    ///
    /// # Errors
    /// The change is refused, or cannot be stored.
    pub async fn change_tokens(
        &self,
        policy: &AccessPolicy,
        change: &TokenChange,
    ) -> Result<Vec<StoredToken>, TokenChangeError> {
        let action = match change {
            TokenChange::Create { .. } => Action::CreateToken,
            TokenChange::Grant { .. } => Action::GrantToken,
            TokenChange::Withdraw { .. } => Action::WithdrawToken,
            TokenChange::Revoke { .. } => Action::RevokeToken,
            TokenChange::Resume => Action::ResumeTokens,
        };
        let pending = self.begin_changes(vec![Change::of_token(action, change.name())]);
        let result = self.store_token_change(policy, change).await;
        match &result {
            Ok(changed) if !changed.is_empty() => pending.succeed(),
            Err(TokenChangeError::Cluster(error)) => pending.fail(error.outcome()),
            Ok(_) | Err(_) => pending.discard(),
        }
        result
    }

    async fn store_token_change(
        &self,
        policy: &AccessPolicy,
        change: &TokenChange,
    ) -> Result<Vec<StoredToken>, TokenChangeError> {
        match change {
            TokenChange::Create { token } => self.create_stored_token(policy, token).await,
            TokenChange::Grant { added, lifted } => {
                let grant = |token: &mut Token| {
                    token.grant(added, lifted);
                    check_token(token)
                };
                self.edit_stored_token(&added.name, grant).await
            }
            TokenChange::Withdraw { removed } => {
                let withdraw = |token: &mut Token| withdraw_from(token, removed);
                self.edit_stored_token(&removed.name, withdraw).await
            }
            TokenChange::Revoke { name } => self.delete_stored_token(name).await,
            TokenChange::Resume => Ok(self.stamp_tokens(self.present_stamp().await?).await?),
        }
    }

    async fn create_stored_token(
        &self,
        policy: &AccessPolicy,
        token: &Token,
    ) -> Result<Vec<StoredToken>, TokenChangeError> {
        check_token(token)?;
        if !policy.requires_token() {
            let text = "the server checks no tokens: set `token_file` on all nodes. The file may \
                        be empty";
            return Err(TokenChangeError::Conflict(text.to_owned()));
        }
        check_is_new(token, &policy.file_tokens(), "the token file")?;
        self.wait_for_level_of_tokens().await?;

        for _ in 0..ATTEMPTS_MAX {
            let others: Vec<Token> =
                self.stored_tokens().await?.into_iter().map(|stored| stored.token).collect();
            if others.iter().any(|other| other.name == token.name && other.sha256 == token.sha256) {
                return Ok(Vec::new());
            }
            check_is_new(token, &others, "the cluster")?;
            if others.len() >= TOKENS_MAX {
                return Err(TokenChangeError::Conflict(format!(
                    "the cluster has reached the limit of {TOKENS_MAX} stored tokens: revoke one"
                )));
            }
            let lineage = self.present_stamp().await?;
            let stamped = Stamped { token: token.clone(), lineage, loss_lsn: 0 };
            match self
                .notes_below(STORED_TOKENS_PREFIX)
                .create(&token.name, &stamped.text(), None)
                .await
            {
                Ok(_) => {
                    return Ok(vec![StoredToken { token: stamped.token, is_suspended: false }]);
                }
                Err(ClientError::Stream(StreamError::Exists(_))) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(contention().into())
    }

    /// Applies `edit` to the newest version of a token (STORED-2). The stamp stays (STORED-1).
    async fn edit_stored_token(
        &self,
        name: &str,
        edit: impl Fn(&mut Token) -> Result<(), TokenChangeError>,
    ) -> Result<Vec<StoredToken>, TokenChangeError> {
        let notes = self.notes_below(STORED_TOKENS_PREFIX);
        for _ in 0..ATTEMPTS_MAX {
            let Some(note) = notes.get(name).await? else {
                return Err(TokenChangeError::Missing(name.to_owned()));
            };
            let Some(mut stamped) = Stamped::of(&note) else {
                return Err(TokenChangeError::Conflict(format!(
                    "a later version has stored the token {name:?}: upgrade this node"
                )));
            };
            let before = stamped.token.clone();
            edit(&mut stamped.token)?;
            if stamped.token == before {
                return Ok(Vec::new());
            }
            let lineage = self.present_stamp().await?;
            if stamped.replace(&notes, &note).await? {
                return Ok(vec![stamped.into_stored(&note, lineage)]);
            }
        }
        Err(contention().into())
    }

    async fn delete_stored_token(&self, name: &str) -> Result<Vec<StoredToken>, TokenChangeError> {
        let notes = self.notes_below(STORED_TOKENS_PREFIX);
        let Some(note) = notes.get(name).await? else {
            return Err(TokenChangeError::Missing(name.to_owned()));
        };
        let lineage = self.present_stamp().await?;
        // If the note is gone by now, the token is revoked all the same.
        notes.delete(&note).await?;
        Ok(vec![token_of(&note, lineage)])
    }

    /// Stamps all tokens with this lineage, and returns those that had another stamp.
    async fn stamp_tokens(&self, lineage: u32) -> Result<Vec<StoredToken>, ClientError> {
        let notes = self.notes_below(STORED_TOKENS_PREFIX);
        let mut changed = Vec::new();
        for _ in 0..ATTEMPTS_MAX {
            let mut due = Vec::new();
            for note in self.token_notes().await? {
                if let Some(stamped) = Stamped::of(&note)
                    && !stamped.has_stamp(&note, lineage)
                {
                    let loss_lsn = note.loss_lsn;
                    due.push((note, Stamped { token: stamped.token, lineage, loss_lsn }));
                }
            }
            if due.is_empty() {
                return Ok(changed);
            }
            for group in due.chunks(REPLACEMENTS_MAX) {
                let mut replacements = Vec::new();
                for (note, stamped) in group {
                    replacements.push(stamped.replace(&notes, note));
                }
                let outcomes = try_join_all(replacements).await?;
                for ((_, stamped), is_replaced) in group.iter().zip(outcomes) {
                    if is_replaced {
                        let token = stamped.token.clone();
                        changed.push(StoredToken { token, is_suspended: lineage == NO_STAMP });
                    }
                }
            }
        }
        Err(contention())
    }

    async fn token_notes(&self) -> Result<Vec<Note>, ClientError> {
        // Concurrent creations can exceed the limit, and a list must still have every token.
        let mut notes: Vec<Note> = Vec::new();
        loop {
            let after = notes.last().map(|note| note.name.clone());
            let page = self
                .notes_below(STORED_TOKENS_PREFIX)
                .list("", after.as_deref(), TOKENS_MAX + 1)
                .await?;
            let is_last = page.len() <= TOKENS_MAX;
            notes.extend(page);
            if is_last {
                return Ok(notes);
            }
        }
    }

    async fn present_stamp(&self) -> Result<u32, ClientError> {
        match self.lineage_of_first_log().await? {
            NO_STAMP => Err(ClientError::retryable("the lineage of log 1 is not known yet")),
            lineage => Ok(lineage),
        }
    }

    /// Fails unless log 1 has format level 10. A node of the level before it would accept no stored
    /// token, and would not hide their streams.
    async fn wait_for_level_of_tokens(&self) -> Result<(), TokenChangeError> {
        let deadline = Instant::now() + LEVEL_WAIT_MAX;
        let node = self.first_log().node()?;
        loop {
            let has_level = match node.log() {
                Some(log) => log.replica().has_level_10(),
                None => {
                    let request = JsonRequest::History { needs_leader: true };
                    let history: History = node.client().request_about_streams(&request).await?;
                    history.has_level_10()
                }
            };
            if has_level {
                return Ok(());
            }
            if Instant::now() >= deadline {
                break;
            }
            sleep(LEVEL_CHECK_INTERVAL).await;
        }
        let members = node.log().map(|log| log.protocol_status().members).unwrap_or_default();
        let holders = node.context.peers.holders_of_level_9(&node.context.config, &members);
        Err(TokenChangeError::Conflict(format!(
            "stored tokens need format level 10, but the nodes {holders:?} are down, have an older \
             version, or set `level_max`: correct that, or use --file"
        )))
    }
}

fn contention() -> ClientError {
    ClientError::retryable(format!("{ATTEMPTS_MAX} other changes of the tokens came first"))
}

fn check_token(token: &Token) -> Result<(), TokenChangeError> {
    token.check().map_err(TokenChangeError::Invalid)?;
    let bytes = serde_json::to_string(token).expect("a token has only texts and numbers").len();
    if bytes > TOKEN_BYTES_MAX {
        return Err(TokenChangeError::Invalid(format!(
            "the token would have {bytes} bytes, and exceed the limit of {TOKEN_BYTES_MAX}: grant \
             fewer, shorter prefixes"
        )));
    }
    Ok(())
}

/// A revocation by name must end a secret, so no two tokens may share either.
fn check_is_new(token: &Token, others: &[Token], place: &str) -> Result<(), TokenChangeError> {
    let name = &token.name;
    if others.iter().any(|other| other.name == *name) {
        return Err(TokenChangeError::Conflict(format!(
            "{place} already has a token named {name:?}: choose another name, or revoke that token"
        )));
    }
    if others.iter().any(|other| other.sha256 == token.sha256) {
        let text = format!("{place} already has a token with the secret of {name:?}");
        return Err(TokenChangeError::Conflict(text));
    }
    Ok(())
}

fn withdraw_from(token: &mut Token, removed: &Token) -> Result<(), TokenChangeError> {
    if removed.expires.is_some() || removed.rate_in.is_some() || removed.rate_out.is_some() {
        let text = "an expiry or a rate cannot be revoked: change it with `cairnlog token grant`";
        return Err(TokenChangeError::Invalid(text.to_owned()));
    }
    token.withdraw(removed).map_err(TokenChangeError::Conflict)
}
