//! `token`: creates, changes, lists and revokes access tokens, in the cluster or in a token file.

mod file;
mod list;

use std::path::Path;
use std::thread;
use std::time::Duration;

use cairnlog_http::token_warnings;
use cairnlog_kafka::operator::OperatorErrorKind;
use cairnlog_kafka::operator::tokens::{
    ChangeTokens, ChangedTokens, ListTokens, ListedToken, TokenList,
};
use cairnlog_server::frontend::{Token, TokenChange, Tokens};

use super::confirmation::end_preview;
use super::operator;
use crate::args::{Cluster, Format, GrantArgs, RevokeArgs, TokenArgs, TokenPlace, TokenVerb};
use crate::exit::Failure;
use crate::output::{self, print_message};

/// After this time, a node has applied a change, or it accepts no stored token.
const SILENT_NODE_WAIT: Duration = Duration::from_secs(5);

pub(crate) fn run(args: &TokenArgs) -> Result<(), Failure> {
    match args.verb()? {
        TokenVerb::Create(args) => create(&args),
        TokenVerb::Grant(args) => grant(&args),
        TokenVerb::Revoke(args) => revoke(&args),
        TokenVerb::List { place, format } => list_tokens(&place, format),
        TokenVerb::Resume { cluster, confirm: false, dry_run } => list_suspended(&cluster, dry_run),
        TokenVerb::Resume { cluster, confirm: true, .. } => resume(&cluster),
    }
}

fn create(args: &GrantArgs) -> Result<(), Failure> {
    let mut token = args.token()?;
    let name = token.name.clone();
    // An issuer can pass on only its other permissions.
    if token.permission_flags().iter().all(|flag| flag == "--issue") {
        return Err("the token would have no permissions: add one such as --read PREFIX".into());
    }
    warn_about(&token);
    let secret = token.generate_secret().map_err(|error| error.to_string())?;

    let mut next_step = String::new();
    match &args.place {
        TokenPlace::File(path) => {
            file::add(path, token)?;
            next_step = copy_advice(path);
        }
        TokenPlace::Servers(cluster) => {
            let changed = change(cluster, TokenChange::Create { token })?;
            warn_about_files(&name, &changed);
        }
    }
    if args.which.certificate.is_some() {
        // Every entry needs the hash of a secret, but nobody learns this one.
        return output::print(&format!("added the entry {name:?}{next_step}\n"));
    }
    // This is the only copy of the secret, so a closed pipe is an error too.
    output::print_or_end(&format!("{secret}\n")).map_err(|_| {
        Failure::from(format!(
            "the token {name:?} exists, but its secret cannot be written to standard output: \
             revoke the token, and create it again"
        ))
    })
}

fn grant(args: &GrantArgs) -> Result<(), Failure> {
    let added = args.token()?;
    let name = added.name.clone();
    let lifted = args.lifted();
    if added == Token::named(&name) && lifted.is_empty() {
        return Err("nothing to grant: add a permission such as --read PREFIX, or a limit".into());
    }
    match &args.place {
        TokenPlace::File(path) => {
            let tokens = file::edit(path, &name, |mut token| {
                token.grant(&added, &lifted);
                Ok(Some(token))
            })?;
            tokens.iter().for_each(warn_about);
            output::print(&format!("changed the token {name:?}{}\n", copy_advice(path)))
        }
        TokenPlace::Servers(cluster) => {
            let changed = change(cluster, TokenChange::Grant { added, lifted })?;
            for listed in &changed.tokens {
                warn_about(&listed.token);
            }
            warn_about_files(&name, &changed);
            if changed.tokens.is_empty() {
                return output::print(&format!("the token {name:?} is already as requested\n"));
            }
            list::print(&changed.tokens, Format::Text)
        }
    }
}

fn revoke(args: &RevokeArgs) -> Result<(), Failure> {
    let removed = args.token()?;
    if !removed.permission_flags().is_empty() {
        return withdraw(&args.place, &removed);
    }
    let name = removed.name;
    match &args.place {
        TokenPlace::File(path) => {
            file::edit(path, &name, |_| Ok(None))?;
            output::print(&format!("revoked the token {name:?}{}\n", copy_advice(path)))
        }
        TokenPlace::Servers(cluster) => {
            let changed = change(cluster, TokenChange::Revoke { name: name.clone() })?;
            check_files(&name, &changed)?;
            output::print(&format!("revoked the token {name:?}\n"))
        }
    }
}

/// Removes the permissions of `removed` from the token with its name.
fn withdraw(place: &TokenPlace, removed: &Token) -> Result<(), Failure> {
    let name = &removed.name;
    let warn_if_monitor = |rest: &Token| {
        if removed.monitor && rest.read.iter().any(String::is_empty) {
            print_message("warning: the token still sees all names and sizes, by --read \"\"");
        }
    };
    match place {
        TokenPlace::File(path) => {
            let tokens = file::edit(path, name, |mut token| {
                token.withdraw(removed).map_err(Failure::no)?;
                Ok(Some(token))
            })?;
            tokens.iter().for_each(warn_if_monitor);
            output::print(&format!("changed the token {name:?}{}\n", copy_advice(path)))
        }
        TokenPlace::Servers(cluster) => {
            let changed = change(cluster, TokenChange::Withdraw { removed: removed.clone() })?;
            for listed in &changed.tokens {
                warn_if_monitor(&listed.token);
            }
            check_files(name, &changed)?;
            list::print(&changed.tokens, Format::Text)
        }
    }
}

fn list_tokens(place: &TokenPlace, format: Format) -> Result<(), Failure> {
    match place {
        TokenPlace::File(path) => {
            let tokens = Tokens::read(path).map_err(|error| error.to_string())?.tokens;
            let in_file = |token| ListedToken { token, is_in_file: true, is_suspended: false };
            list::print(&tokens.into_iter().map(in_file).collect::<Vec<_>>(), format)
        }
        TokenPlace::Servers(cluster) => {
            let response = operator::ask(cluster, &ListTokens {})?;
            list::print(&response.tokens, format)?;
            if response.tokens.iter().any(|listed| listed.is_suspended) {
                print_message("suspended tokens do not work: see `cairnlog token resume`");
            }
            check_available(response.unavailable)
        }
    }
}

fn list_suspended(cluster: &Cluster, is_dry_run: bool) -> Result<(), Failure> {
    let TokenList { mut tokens, unavailable } = operator::ask(cluster, &ListTokens {})?;
    check_available(unavailable)?;
    tokens.retain(|listed| listed.is_suspended);
    if tokens.is_empty() {
        return output::print("no token is suspended\n");
    }
    let printed = list::print(&tokens, Format::Text);
    print_message("the list can have tokens and permissions that were revoked: revoke those again");
    end_preview(printed, is_dry_run)
}

fn resume(cluster: &Cluster) -> Result<(), Failure> {
    let changed = change(cluster, TokenChange::Resume)?;
    if changed.tokens.is_empty() {
        return output::print("no token is suspended\n");
    }
    list::print(&changed.tokens, Format::Text)
}

fn check_available(unavailable: Option<String>) -> Result<(), Failure> {
    let Some(reason) = unavailable else { return Ok(()) };
    Err(format!("cannot list the tokens that the cluster stores: {reason}").into())
}

/// Changes the stored tokens. When it returns, no node acts on their previous state.
fn change(cluster: &Cluster, change: TokenChange) -> Result<ChangedTokens, Failure> {
    let changed = match operator::try_ask(cluster, &ChangeTokens { change })? {
        Ok(changed) => changed,
        Err(error) if error.kind == OperatorErrorKind::Unavailable => {
            let note = "`cairnlog token list` shows whether the change is stored";
            return Err(Failure::from(error).with_note(note));
        }
        Err(error) => return Err(error.into()),
    };
    for reason in &changed.silent {
        print_message(format_args!(
            "warning: {reason}; it accepts no stored token until it has this change, and its token \
             file was not checked"
        ));
    }
    if !changed.silent.is_empty() {
        thread::sleep(SILENT_NODE_WAIT);
    }
    Ok(changed)
}

/// Fails if the token file of a node has the name, because no change reaches that entry.
fn check_files(name: &str, changed: &ChangedTokens) -> Result<(), Failure> {
    if changed.in_file_of.is_empty() {
        return Ok(());
    }
    let nodes: Vec<String> = changed.in_file_of.iter().map(|id| format!("node {id}")).collect();
    Err(Failure::no(format!(
        "the token file of {} has an entry named {name:?}, which still works as before: change it \
         with --file, and copy the file to all nodes",
        nodes.join(", ")
    )))
}

fn warn_about_files(name: &str, changed: &ChangedTokens) {
    if let Err(Failure { message: Some(text), .. }) = check_files(name, changed) {
        print_message(format_args!("warning: {text}"));
    }
}

fn warn_about(token: &Token) {
    for text in token_warnings(token) {
        print_message(format_args!("warning: {text}"));
    }
}

/// The end of a message about a changed token file.
fn copy_advice(path: &Path) -> String {
    format!(": copy {} to all nodes", path.display())
}
