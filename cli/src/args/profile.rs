//! Profiles: files that name the servers and the certificate of a cluster for client commands.
//!
//! A profile is turned into the flags `--server` and `--tls-dir` before the arguments are parsed.
//! So every rule for those flags also holds for it. For `ready`, it is turned into `--http`.
//!
//! Invariants
//!  PROFILE-1. A command never guesses between a profile and other servers: a flag wins over a
//!             variable, and two of the same rank are refused. Test: `a_profile_names_the_cluster`.

use std::env;
use std::ffi::OsString;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use toml::{Table, Value};

use super::location::{DEFAULT_ADDRESS, PROFILE_VARIABLE, TOKEN_VARIABLE, parse_address};
use super::peers::parse_peers;
use super::ready::DEFAULT_HTTP_ADDRESS;
use super::settings::{describe_toml_error, read_file};
use crate::exit::{Context, Failure};
use crate::output::print_message;

/// The folder of profiles for all users. It also has the `serve.toml` of a packaged node.
const SYSTEM_FOLDER: &str = "/etc/cairnlog";

/// The keys of a profile that is not the settings of a node.
const KEYS: [&str; 4] = ["server", "tls_dir", "token", "secret_file"];

/// The commands that can delete data or change the cluster, by their last words.
const DESTRUCTIVE: [&str; 23] = [
    "abort",
    "accept-loss",
    "close",
    "commit",
    "commit-log",
    "compact",
    "delete",
    "erase",
    "grant",
    "grow",
    "handover",
    "log create",
    "log tier",
    "member",
    "promote",
    "remove-consumer",
    "restore",
    "resume",
    "resume-expiry",
    "revoke",
    "seek",
    "set",
    "trim",
];

/// What a profile stands for.
#[derive(Debug, PartialEq, Eq)]
struct Profile {
    servers: Vec<String>,
    tls_dir: Option<PathBuf>,
    /// A secret, or `@` and a file.
    token: Option<String>,
    secret_file: Option<PathBuf>,
    /// The HTTP address. Only the settings of a node have one.
    http: Option<String>,
}

/// The arguments of this process, with the flags that its profile stands for.
pub(super) fn expanded_arguments(root: impl Fn() -> Command) -> Result<Vec<OsString>, Failure> {
    let mut arguments: Vec<OsString> = env::args_os().collect();
    let has_flag = arguments.iter().any(|word| word.to_string_lossy().starts_with("--profile"));
    if !has_flag && env::var_os(PROFILE_VARIABLE).is_none() {
        return Ok(arguments);
    }
    // Wrong usage and `--help` are left to the second pass, which has all flags.
    let mut command = root().ignore_errors(true);
    let Ok(mut matches) = command.try_get_matches_from_mut(&arguments) else {
        return Ok(arguments);
    };
    let mut depth = 0;
    let mut words = String::new();
    while let Some((name, inner)) = matches.remove_subcommand() {
        words += &format!(" {name}");
        let Some(subcommand) = command.find_subcommand(name) else { return Ok(arguments) };
        command = subcommand.clone();
        matches = inner;
        depth += 1;
    }
    let Some(name) = chosen_profile(&command, &matches)? else { return Ok(arguments) };

    let path = find(&name)?;
    let profile = Profile::parse(&read_file(&path)?, &path).context(path.display())?;
    if DESTRUCTIVE.iter().any(|end| words.ends_with(&format!(" {end}"))) {
        let servers = profile.servers.join(",");
        print_message(format_args!("using the profile {} ({servers})", name.display()));
    }
    let flags = profile.into_flags(&command, &matches).context(path.display())?;
    // The words of the command come first, after the name of the program.
    let rest = arguments.split_off((depth + 1).min(arguments.len()));
    Ok([arguments, flags, rest].concat())
}

fn argument<'a>(id: &str, command: &'a Command) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| arg.get_id() == id)
}

/// Where the user has set an argument. `None` for a default, or if the command lacks it.
fn source_of(id: &str, command: &Command, matches: &ArgMatches) -> Option<ValueSource> {
    argument(id, command)?;
    matches.value_source(id).filter(|source| *source != ValueSource::DefaultValue)
}

/// The name of the profile that applies to this command, if one does (PROFILE-1).
fn chosen_profile(command: &Command, matches: &ArgMatches) -> Result<Option<PathBuf>, Failure> {
    let Some(source) = source_of("profile", command, matches) else { return Ok(None) };
    let Some(name) = matches.get_one::<OsString>("profile") else { return Ok(None) };
    let is_variable = source == ValueSource::EnvVariable;
    if name.is_empty() {
        // With `--profile "$UNSET"`, a script would act on the cluster of CAIRNLOG_SERVER.
        let text = "--profile is empty: specify the name of a profile, or omit the flag";
        return if is_variable { Ok(None) } else { Err(text.into()) };
    }
    if command.get_name() == "ready" {
        // As for `serve`, CAIRNLOG_HTTP wins over the file, unless a flag has named that file.
        let is_overridden = source_of("http", command, matches).is_some_and(|http| http >= source);
        return Ok((!is_overridden).then(|| name.into()));
    }
    // A command that ignores CAIRNLOG_SERVER also ignores CAIRNLOG_PROFILE.
    if is_variable && argument("servers", command).and_then(Arg::get_env).is_none() {
        return Ok(None);
    }
    // Only a copy of a topic or a stream goes to servers.
    let copies = ["topic", "stream"].iter().any(|id| source_of(id, command, matches).is_some());
    if is_variable && command.get_name() == "restore" && !copies {
        return Ok(None);
    }
    if is_variable && source_of("backup_url", command, matches).is_some() {
        return Ok(None);
    }
    let others = [
        ("servers", "--server", "CAIRNLOG_SERVER"),
        ("directory", "--dir", "CAIRNLOG_DIR"),
        ("file_of_tokens", "--file", "CAIRNLOG_TOKEN_FILE"),
    ];
    let has_source = |id: &str, wanted| source_of(id, command, matches) == Some(wanted);
    if is_variable && others.iter().any(|(id, ..)| has_source(id, ValueSource::CommandLine)) {
        return Ok(None);
    }
    for (id, flag, variable) in others {
        if has_source(id, source) {
            let (own, other) =
                if is_variable { (PROFILE_VARIABLE, variable) } else { ("--profile", flag) };
            return Err(format!("both {own} and {other} are set: use only one of them").into());
        }
    }
    Ok(Some(name.into()))
}

/// The file of the profile with this name.
fn find(name: &Path) -> Result<PathBuf, Failure> {
    if name.components().count() > 1 || name.extension().is_some_and(|end| end == "toml") {
        return Ok(name.to_owned());
    }
    let file = format!("{}.toml", name.display());
    let mut paths = Vec::new();
    paths.extend(user_folder("XDG_CONFIG_HOME", ".config").map(|folder| folder.join(&file)));
    paths.push(Path::new(SYSTEM_FOLDER).join(&file));
    for path in &paths {
        if path.try_exists().context(path.display())? {
            return Ok(path.clone());
        }
    }
    let paths: Vec<String> = paths.iter().map(|path| path.display().to_string()).collect();
    let name = name.display();
    Err(format!("the profile {name} does not exist: create {}", paths.join(" or ")).into())
}

/// Cairnlog's folder below the one that `variable` names, or else below `in_home`.
pub(crate) fn user_folder(variable: &str, in_home: &str) -> Option<PathBuf> {
    let base = env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = base.or_else(|| Some(env::home_dir()?.join(in_home)))?;
    Some(base.join("cairnlog"))
}

impl Profile {
    /// The flags that the profile stands for in this command.
    fn into_flags(self, command: &Command, matches: &ArgMatches) -> Result<Vec<OsString>, String> {
        if command.get_name() == "ready" {
            let text = "`ready` checks one node, but this profile has no HTTP address: use --http \
                        ADDR, or the settings of the node as the profile";
            return Ok(vec!["--http".into(), self.http.ok_or(text)?.into()]);
        }
        let mut flags: Vec<OsString> = vec!["--server".into(), self.servers.join(",").into()];
        if let Some(tls_dir) = self.tls_dir
            && source_of("tls_dir", command, matches) != Some(ValueSource::CommandLine)
        {
            flags.extend(["--tls-dir".into(), tls_dir.into()]);
        }
        if let Some(token) = self.token {
            match (source_of("token", command, matches), source_of("profile", command, matches)) {
                (Some(ValueSource::CommandLine), _) => {}
                (Some(_), Some(ValueSource::EnvVariable)) => {
                    return Err(format!(
                        "both the profile of {PROFILE_VARIABLE} and {TOKEN_VARIABLE} have a \
                         token: use only one of them"
                    ));
                }
                _ => flags.push(format!("--token={token}").into()),
            }
        }
        if let Some(secret_file) = self.secret_file {
            flags.extend(["--secret-file".into(), secret_file.into()]);
        }
        Ok(flags)
    }

    fn parse(text: &str, path: &Path) -> Result<Profile, String> {
        let table: Table = text.parse().map_err(|error| describe_toml_error(text, &error))?;
        let tls_dir = strings_of("tls_dir", &table)?.pop().map(PathBuf::from);
        if !table.contains_key("server") {
            // As for `serve`, a relative path begins at the current directory.
            let servers = servers_of_node(&table)?;
            let http = local_address("http", DEFAULT_HTTP_ADDRESS, &table)?;
            return Ok(Profile {
                servers,
                tls_dir,
                token: None,
                secret_file: None,
                http: Some(http),
            });
        }
        if let Some(key) = table.keys().find(|key| !KEYS.contains(&key.as_str())) {
            return Err(format!("unknown key `{key}`: a profile has `{}`", KEYS.join("`, `")));
        }
        let mut servers = Vec::new();
        for address in strings_of("server", &table)?.join(",").split(',') {
            servers.push(parse_address(address).map_err(|error| format!("`server`: {error}"))?);
        }
        let folder = path.parent().unwrap_or(Path::new(""));
        let tls_dir = tls_dir.map(|tls_dir| folder.join(tls_dir));
        let secret_file = strings_of("secret_file", &table)?.pop().map(|file| folder.join(file));
        if table.get("token").is_some_and(|token| !token.is_str()) {
            return Err("`token` must be a string in quotes".to_owned());
        }
        let token = strings_of("token", &table)?.pop().map(|token| match token.strip_prefix('@') {
            Some(file) => format!("@{}", folder.join(file).display()),
            None => token,
        });
        Ok(Profile { servers, tls_dir, token, secret_file, http: None })
    }
}

/// The addresses of the cluster in the settings of a node.
fn servers_of_node(table: &Table) -> Result<Vec<String>, String> {
    if !["dir", "peer", "listen"].iter().any(|key| table.contains_key(*key)) {
        return Err("the key `server` is missing, and these are not the settings of a node".into());
    }
    let mut servers = Vec::new();
    for text in strings_of("peer", table)? {
        for peer in parse_peers(&text).map_err(|error| format!("`peer`: {error}"))?.iter() {
            servers.extend(peer.addresses.first().cloned());
        }
    }
    if !servers.is_empty() {
        return Ok(servers);
    }
    Ok(vec![local_address("listen", DEFAULT_ADDRESS, table)?])
}

/// The address at which this machine reaches the listener that `key` configures.
fn local_address(key: &str, default: &str, table: &Table) -> Result<String, String> {
    let listen = strings_of(key, table)?.pop().unwrap_or_else(|| default.to_owned());
    let Ok(mut address) = listen.parse::<SocketAddr>() else { return Ok(listen) };
    if address.ip().is_unspecified() {
        let loopback =
            if address.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
        address.set_ip(loopback);
    }
    Ok(address.to_string())
}

/// The value of a key that has a string, or a list of them. Empty if the key is missing.
fn strings_of(key: &str, table: &Table) -> Result<Vec<String>, String> {
    let values = match table.get(key) {
        None => return Ok(Vec::new()),
        Some(Value::Array(values)) => values.as_slice(),
        Some(value) => std::slice::from_ref(value),
    };
    let texts = values.iter().map(|value| value.as_str().map(str::to_owned));
    texts.collect::<Option<_>>().ok_or_else(|| format!("`{key}` must be a string in quotes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Profile, String> {
        Profile::parse(text, Path::new("/profiles/shop.toml"))
    }

    #[test]
    fn a_profile_or_the_settings_of_a_node_name_the_servers() {
        for (text, servers, tls_dir) in [
            ("server = 'a:1, b:2'\ntls_dir = 'tls'", "a:1 b:2", Some("/profiles/tls")),
            ("server = ['a:1', 'b:2']\ntls_dir = '/tls'", "a:1 b:2", Some("/tls")),
            ("peer = ['1=a:1,x:1', '2=b:2']\ntls_dir = 'tls'\nnode_id = 2", "a:1 b:2", Some("tls")),
            ("dir = 'log'\nlisten = '0.0.0.0:7500'", "127.0.0.1:7500", None),
            ("dir = 'log'", DEFAULT_ADDRESS, None),
        ] {
            let servers: Vec<String> = servers.split(' ').map(str::to_owned).collect();
            let profile = parse(text).unwrap();
            assert_eq!((profile.servers, profile.tls_dir), (servers, tls_dir.map(PathBuf::from)));
        }
    }

    #[test]
    fn a_wrong_profile_is_refused() {
        for (text, expected) in [
            ("", "`server` is missing"),
            ("servers = 'a:1'", "`server` is missing"),
            ("server = []", "a host and a port"),
            ("server = 'a'", "a host and a port"),
            ("server = 7", "must be a string"),
            ("server = a:1", "without quotes"),
            ("server = 'a:1'\ntls-dir = 'tls'", "unknown key `tls-dir`"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
