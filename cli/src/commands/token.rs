//! `token`: adds an access token for HTTP to a token file, and prints its secret.
//!
//! Crash: the file is replaced atomically, so it has either the old or the new content.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use cairnlog_replication::events::now_ms;
use cairnlog_replication::frontend::{Token, Tokens};
use cairnlog_replication::internals::decode_text;
use chrono::{DateTime, SecondsFormat};

use super::ownership::switch_to_owner_of;
use crate::args::{Moment, TokenArgs, group_permission_name};
use crate::exit::{Context, Failure};
use crate::output;

/// The token file contains names of streams, so only its owner may read it.
const FILE_MODE: u32 = 0o600;

pub(crate) fn run(args: &TokenArgs) -> Result<(), Failure> {
    check_arguments(args)?;
    let path = &args.file;
    let old_text = read_and_check_name_is_unused(path, &args.name)?;

    let mut token = Token::named(&args.name);
    token.expires = args.expires.and_then(to_rfc3339);
    token.read.clone_from(&args.read);
    token.append.clone_from(&args.append);
    token.append.extend(args.group.iter().map(|group| group_permission_name(group)));
    token.manage.clone_from(&args.manage);
    token.issue = args.issue;
    for text in wildcard_warnings(&token) {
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
    replace_file(path, &text).context(path.display())?;
    output::print(&format!("{secret}\n"))
}

/// Warns about each prefix that looks like a pattern. Such a prefix is valid, because the name of a
/// stream may contain `*`.
pub(super) fn wildcard_warnings(token: &Token) -> Vec<String> {
    let prefixes: BTreeSet<&String> =
        token.read.iter().chain(&token.append).chain(&token.manage).collect();
    let mut warnings = Vec::new();
    for prefix in prefixes {
        if let Some((start, _)) = prefix.split_once('*') {
            warnings.push(format!(
                "the prefix {prefix:?} of the token {:?} matches only names with a literal `*`, \
                 which is not a wildcard: the prefix {start:?} matches all names that start with it",
                token.name
            ));
        }
    }
    warnings
}

fn check_arguments(args: &TokenArgs) -> Result<(), Failure> {
    if [&args.read, &args.append, &args.manage, &args.group].into_iter().all(Vec::is_empty) {
        return Err("the token would have no permissions: add --read, --append or --manage".into());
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

/// Returns the text of the token file, which is empty if the file does not exist. Fails if the
/// file is not valid, or already has a token called `name`.
fn read_and_check_name_is_unused(path: &Path, name: &str) -> Result<String, Failure> {
    let text = match fs::read(path).and_then(decode_text) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
        result => result.context(path.display())?,
    };
    let existing = Tokens::read(path).map_err(|error| error.to_string())?;
    if existing.tokens.iter().any(|token| token.name == name) {
        let advice = "choose another name, or delete the existing entry from the file";
        return Err(
            format!("{} already has a token named {name:?}: {advice}", path.display()).into()
        );
    }
    Ok(text)
}

/// Returns `None` if the time is beyond the range of the calendar.
fn to_rfc3339(time: Moment) -> Option<String> {
    let ms = i64::try_from(time.ms()).ok()?;
    let time = DateTime::from_timestamp_millis(ms)?;
    Some(time.to_rfc3339_opts(SecondsFormat::Secs, true))
}

fn replace_file(path: &Path, text: &str) -> io::Result<()> {
    let temporary = path.with_extension("unfinished");
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(FILE_MODE);

    let mut file = options.open(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, path)
}
