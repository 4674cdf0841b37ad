//! Commands that prepare a machine: certificates, access tokens for HTTP, completion scripts and
//! manual pages. The last two are generated from the clap definitions.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use cairnlog_replication::events::now_ms;
use cairnlog_replication::{development_hosts, make_development_certificates_for};
use chrono::{DateTime, SecondsFormat};
use clap::CommandFactory;
use clap_complete::Shell;

use super::place::create_for_owner_of;
use crate::args::{Args, CertCommand, TokenArgs};
use crate::exit::{Context, Failure};
use crate::http::tokens::{Token, Tokens};
use crate::output::{self, print_message};

/// Names of streams are in the file of tokens, so others may not read it.
const MODE: u32 = 0o600;

pub(crate) fn make_certificates(command: &CertCommand) -> Result<(), Failure> {
    let CertCommand::Dev { out, nodes, hosts } = command;
    let has_authority = out.join("ca").exists();
    let made = make_development_certificates_for(out, *nodes, hosts).context(out.display())?;
    let names: Vec<String> = made.iter().map(|node| format!("node-{node}")).collect();
    print_message(format_args!(
        "made certificates in {0}: {1}; for clients: {0}/client",
        out.display(),
        names.join(", ")
    ));
    if has_authority && hosts.is_empty() {
        for node in made {
            let kept = development_hosts(out, node).context(out.display())?;
            if kept.is_empty() {
                print_message(format_args!(
                    "node-{node}: https works only for localhost. If clients use another name, \
                     delete this certificate, and make it again with --host"
                ));
            } else {
                print_message(format_args!("node-{node} keeps its hosts: {}", kept.join(", ")));
            }
        }
    }
    Ok(())
}

pub(crate) fn print_completions(shell: Shell) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Args::command(), "cairnlog", &mut script);
    output::print(&String::from_utf8_lossy(&script))
}

pub(crate) fn write_manual(out: &Path) -> Result<(), Failure> {
    let written =
        fs::create_dir_all(out).and_then(|()| clap_mangen::generate_to(Args::command(), out));
    written.context(out.display())
}

pub(crate) fn make_token(args: &TokenArgs) -> Result<(), Failure> {
    if args.read.is_empty() && args.append.is_empty() && args.manage.is_empty() {
        return Err("a token needs a right: use --read, --append or --manage".into());
    }
    if let Some(time) = args.expires.filter(|time| time.ms() <= now_ms()) {
        return Err(format!("--expires: {time} is over: give a later time, with its date").into());
    }
    let path = &args.file;
    let name = &args.name;
    let (known, text) = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => (Tokens::default(), String::new()),
        read => {
            let text = read.context(path.display())?;
            (Tokens::read(path)?, text)
        }
    };
    if known.tokens.iter().any(|token| token.name == *name) {
        let advice = "choose another name, or delete its entry";
        return Err(format!("{} has a token {name:?}: {advice}", path.display()).into());
    }
    let time = args.expires.and_then(|time| i64::try_from(time.ms()).ok());
    let time = time.and_then(DateTime::from_timestamp_millis);
    let mut token = Token {
        name: name.clone(),
        expires: time.map(|time| time.to_rfc3339_opts(SecondsFormat::Secs, true)),
        read: args.read.clone(),
        append: args.append.clone(),
        manage: args.manage.clone(),
        ..Token::default()
    };
    let secret = token.make()?;
    // The rest of the file, with its comments, stays as it is.
    let separator = if text.is_empty() || text.ends_with("\n\n") { "" } else { "\n" };
    let text = format!("{text}{separator}{}", Tokens { tokens: vec![token] }.to_text());
    Tokens::parse(&text).context(format_args!("{}: a token cannot be added", path.display()))?;
    // The server that reads the file may run as another user.
    create_for_owner_of(path);
    let unfinished = path.with_extension("unfinished");
    let write = || {
        let mut options = OpenOptions::new();
        let options = options.write(true).create(true).truncate(true).mode(MODE);
        let mut file = options.open(&unfinished)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&unfinished, path)
    };
    write().context(path.display())?;
    output::print(&format!("{secret}\n"))
}
