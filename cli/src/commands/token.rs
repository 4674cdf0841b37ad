//! `token`: adds, lists and revokes the access tokens of a token file.
//!
//! Crash: the file is replaced atomically, so it has either the old or the new content.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, absolute};

use cairnlog_client::text_file::decode_text;
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_http::token_warnings;
use cairnlog_server::frontend::{Token, Tokens};
use chrono::{DateTime, SecondsFormat};
use serde_json::{Value, json};

use super::nearby::{full_path, similar_path};
use super::ownership::switch_to_owner_of;
use crate::args::{Format, Moment, TokenArgs, group_permission_name, transaction_permission_name};
use crate::exit::{Context, Failure};
use crate::output;
use crate::output::human::or_dash;

/// The token file contains names of streams, so only its owner may read it.
const FILE_MODE: u32 = 0o600;
/// As the name of a token without permissions, these words stand for `--list`.
const LIST_WORDS: [&str; 2] = ["list", "ls"];

pub(crate) fn run(args: &TokenArgs) -> Result<(), Failure> {
    if let Some(certificate) = &args.certificate {
        let name = Token::name_for_certificate(certificate)?;
        return if args.revoke { revoke(&args.file, &name) } else { add(args, &name) };
    }
    match &args.name {
        None => list(&args.file, args.format),
        Some(name) if args.revoke => revoke(&args.file, name),
        Some(name) if LIST_WORDS.contains(&name.as_str()) && !has_permissions(args) => {
            list(&args.file, args.format)
        }
        Some(name) => add(args, name),
    }
}

fn list(path: &Path, format: Format) -> Result<(), Failure> {
    let file = Tokens::read(path).map_err(|error| error.to_string())?;
    let heads = ["name", "read", "append", "manage", "group", "issue", "expires", "transactions"];
    let mut rows = vec![heads.map(str::to_owned)];
    let mut entries: Vec<Value> = Vec::new();
    let mut has_transactions = false;
    for mut token in file.tokens {
        let groups = take_below(&mut token.append, &group_permission_name(""));
        let transactions = take_below(&mut token.append, &transaction_permission_name(""));
        has_transactions |= !transactions.is_empty();
        entries.push(json!({
            "name": token.name,
            "read": token.read,
            "append": token.append,
            "manage": token.manage,
            "group": groups,
            "transactions": transactions,
            "issue": token.issue,
            "expires": token.expires,
        }));
        rows.push([
            token.name,
            quote_all(&token.read),
            quote_all(&token.append),
            quote_all(&token.manage),
            quote_all(&groups),
            if token.issue { "yes" } else { "no" }.to_owned(),
            token.expires.unwrap_or_else(|| "never".to_owned()),
            quote_all(&transactions),
        ]);
    }
    let columns = if has_transactions { heads.len() } else { heads.len() - 1 };
    let rows: Vec<&[String]> = rows.iter().map(|row| &row[..columns]).collect();
    output::print_as(format, &output::table(&rows), &json!({"tokens": entries}))
}

/// Removes the prefixes that begin with `start`, and returns the rest of each.
fn take_below(prefixes: &mut Vec<String>, start: &str) -> Vec<String> {
    let rests = prefixes.iter().filter_map(|prefix| prefix.strip_prefix(start));
    let rests = rests.map(str::to_owned).collect();
    prefixes.retain(|prefix| !prefix.starts_with(start));
    rests
}

fn quote_all(prefixes: &[String]) -> String {
    let quoted: Vec<String> = prefixes.iter().map(|prefix| format!("{prefix:?}")).collect();
    or_dash((!quoted.is_empty()).then(|| quoted.join(",")))
}

fn revoke(path: &Path, name: &str) -> Result<(), Failure> {
    // Replacing a link would leave the token in the file behind it.
    let path = fs::canonicalize(path).context(path.display())?;
    let old_text = fs::read(&path).and_then(decode_text).context(path.display())?;
    let tokens = Tokens::parse(&old_text).context(path.display())?.tokens;
    let Some(text) = without_token(&old_text, &tokens, name) else {
        let advice = "`cairnlog token --list` shows the names";
        return Err(format!("{} has no token named {name:?}: {advice}", path.display()).into());
    };

    // A server that can no longer read the file would keep the token.
    let access = fs::metadata(&path).context(path.display())?;
    replace_file(&path, &text, Some(&access)).context(path.display())?;
    output::print(&format!("revoked the token {name:?}: copy {} to all nodes\n", path.display()))
}

/// Removes each entry with the secret of the token `name` from `text`, whose content is `tokens`.
/// `None` if there is no such token.
fn without_token(text: &str, tokens: &[Token], name: &str) -> Option<String> {
    let named = tokens.iter().filter(|token| token.name == name);
    let hashes: BTreeSet<&String> = named.map(|token| &token.sha256).collect();
    if hashes.is_empty() {
        return None;
    }
    let is_kept = |token: &&Token| !hashes.contains(&token.sha256);

    // Remove lines, so that the file keeps its comments.
    let mut edited = String::new();
    let mut entries = tokens.iter();
    let mut entry = None;
    for line in text.split_inclusive('\n') {
        if line.trim_start().starts_with("[[") {
            entry = entries.next();
        }
        if entry.as_ref().is_none_or(is_kept) || line.trim_start().starts_with('#') {
            edited.push_str(line);
        }
    }

    // That fails for unusual layouts, such as inline tables.
    let kept = Tokens::from(tokens.iter().filter(is_kept).cloned().collect::<Vec<_>>());
    let is_exact = Tokens::parse(&edited).is_ok_and(|parsed| parsed == kept);
    Some(if is_exact { edited } else { kept.to_toml() })
}

fn add(args: &TokenArgs, name: &str) -> Result<(), Failure> {
    check_arguments(args)?;
    let path = &args.file;
    let existing = read_and_check_name_is_unused(path, name)?;
    let is_new_file = existing.is_none();
    let old_text = existing.unwrap_or_default();

    let mut token = Token::named(name);
    token.expires = args.expires.and_then(to_rfc3339);
    token.read.clone_from(&args.read);
    token.append.clone_from(&args.append);
    token.append.extend(args.group.iter().map(|group| group_permission_name(group)));
    token.append.extend(args.transactions.iter().map(|id| transaction_permission_name(id)));
    token.manage.clone_from(&args.manage);
    token.issue = args.issue;
    for text in token_warnings(&token) {
        output::print_message(format_args!("warning: {text}"));
    }
    let secret = token.generate_secret().map_err(|error| error.to_string())?;

    // The entry is appended as text, so that the rest of the file keeps its comments.
    let entry = Tokens::from(vec![token]).to_toml();
    let separator = if old_text.is_empty() || old_text.ends_with("\n\n") { "" } else { "\n" };
    let text = format!("{old_text}{separator}{entry}");
    // Validate the combined text before it replaces the file.
    Tokens::parse(&text).context(format_args!("{}: cannot add the token", path.display()))?;

    // The server that reads the file may run as another user.
    switch_to_owner_of(path);
    if is_new_file {
        replace_file(path, &text, None).context(path.display())?;
        report_new_file(path);
    } else {
        update_file(path, &text).context(path.display())?;
    }
    if LIST_WORDS.contains(&name) {
        output::print_message(format_args!(
            "warning: created a token named {name:?}: to list the tokens, leave out the permissions"
        ));
    }
    if args.certificate.is_some() {
        // Every entry needs the hash of a secret, but nobody learns this one.
        let file = path.display();
        return output::print(&format!("added the entry {name:?}: copy {file} to all nodes\n"));
    }
    output::print(&format!("{secret}\n"))
}

/// Replaces the file that `path` leads to. Warns if this user cannot keep its owner and group.
fn update_file(path: &Path, text: &str) -> io::Result<()> {
    let path = fs::canonicalize(path)?;
    match replace_file(&path, text, Some(&fs::metadata(&path)?)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            replace_file(&path, text, None)?;
            output::print_message(format_args!(
                "warning: cannot keep the owner and group of {}: check that the server can still \
                 read it",
                path.display()
            ));
            Ok(())
        }
        result => result,
    }
}

fn report_new_file(path: &Path) {
    output::print_message(format_args!(
        "created the new token file {}, with only this token: a server that gets this file \
         accepts no other",
        full_path(path)
    ));
    // Opening a named pipe would block.
    let has_tokens = |other: &Path| {
        other.is_file() && Tokens::read(other).is_ok_and(|file| !file.tokens.is_empty())
    };
    if let Some(other) = similar_path(path, has_tokens) {
        output::print_message(format_args!(
            "warning: the token file {} already exists: did you mean that one?",
            other.display()
        ));
    }
}

fn has_permissions(args: &TokenArgs) -> bool {
    let permissions = [&args.read, &args.append, &args.manage, &args.group, &args.transactions];
    !permissions.into_iter().all(Vec::is_empty)
}

fn check_arguments(args: &TokenArgs) -> Result<(), Failure> {
    if !has_permissions(args) {
        let text = "the token would have no permissions: add --read, --append or --manage. For \
                    existing tokens, use --list or --revoke";
        return Err(text.into());
    }
    if let Some(time) = args.expires
        && time.ms() <= now_ms()
    {
        return Err(
            format!("--expires {time} is in the past: specify a future date and time").into()
        );
    }
    Ok(())
}

/// Returns the text of the token file, or `None` if the file does not exist. Fails if the file is
/// not valid, or already has a token called `name`.
fn read_and_check_name_is_unused(path: &Path, name: &str) -> Result<Option<String>, Failure> {
    let text = match fs::read(path).and_then(decode_text) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result.context(path.display())?,
    };
    let existing = Tokens::read(path).map_err(|error| error.to_string())?;
    if existing.tokens.iter().any(|token| token.name == name) {
        let advice = "choose another name, or remove that token with --revoke";
        return Err(
            format!("{} already has a token named {name:?}: {advice}", path.display()).into()
        );
    }
    Ok(Some(text))
}

/// Returns `None` if the time is beyond the range of the calendar.
fn to_rfc3339(time: Moment) -> Option<String> {
    let ms = i64::try_from(time.ms()).ok()?;
    let time = DateTime::from_timestamp_millis(ms)?;
    Some(time.to_rfc3339_opts(SecondsFormat::Secs, true))
}

/// The new file gets the owner, the group and the mode of `access`, if there is one.
fn replace_file(path: &Path, text: &str, access: Option<&Metadata>) -> io::Result<()> {
    let temporary = path.with_extension("unfinished");
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(FILE_MODE);

    let mut file = options.open(&temporary)?;
    if let Some(access) = access {
        fchown(&file, Some(access.uid()), Some(access.gid()))?;
        file.set_permissions(access.permissions())?;
    }
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    // Without this, a power cut could bring a revoked token back. Not every folder can be synced.
    if let Some(folder) = absolute(path)?.parent() {
        let _ = File::open(folder).and_then(|folder| folder.sync_all());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revoking_removes_the_secret_and_keeps_the_rest() {
        let entry = |name: &str, digit: &str| {
            format!("[[token]]\nname = '{name}'\nsha256 = '{}'\n", digit.repeat(64))
        };
        let revoke = |text: &str| without_token(text, &Tokens::parse(text).unwrap().tokens, "a");
        let kept = format!("# billing\n{}", entry("b", "1"));
        assert_eq!(revoke(&kept), None);
        let text = format!("{}{kept}{}", entry("a", "0"), entry("copy", "0"));
        assert_eq!(revoke(&text), Some(kept));

        let inline = format!("token = [{{name = 'a', sha256 = '{}'}}]", "0".repeat(64));
        assert_eq!(Tokens::parse(&revoke(&inline).unwrap()), Ok(Tokens::default()));
    }
}
