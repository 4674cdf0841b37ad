//! Where the settings of `serve` come from: flags, environment variables, a configuration file, and defaults.
//!
//! A key of the file is the name of a flag with `_` for `-`, and its value is parsed like that of the flag. The values replace
//! the defaults of the clap definitions, so flags and environment variables take precedence.
//!
//! A variable is easily forgotten, because it is set somewhere else. So every refusal that it may cause names it.
//!
//! Invariants
//!  F1. Every key is used or refused, never ignored.                           test `a_file_is_checked`

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::fs::read_to_string;
use std::path::PathBuf;

use clap::builder::OsStr;
use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, Command, CommandFactory, Error};
use toml::{Table, Value};

use super::{Args, ServeArgs, split_peers, variable_for};
use crate::exit::{Context, Failure};

/// The source of a value.
const ENVIRONMENT: &str = "the environment";

/// A setting, as a configuration file would contain it.
#[derive(Debug)]
pub(crate) struct Setting {
    pub(crate) key: String,
    pub(crate) help: String,
    /// Empty when the setting is not set.
    pub(crate) values: Vec<String>,
    /// Whether the setting accepts several values.
    pub(crate) is_list: bool,
    /// Where the value comes from. Empty for a default.
    pub(crate) source: &'static str,
}

/// All settings of this process: from its arguments, its environment and its configuration file.
pub(crate) fn settings(args: &ServeArgs) -> Result<Vec<Setting>, Failure> {
    let read = |path: &PathBuf| read_to_string(path).context(path.display());
    let text = args.config.as_ref().map(read).transpose()?.unwrap_or_default();
    let in_file = text.parse::<Table>().unwrap_or_default();
    let mut command = as_defaults(Args::command(), "config", &text)?;
    let matches = command.try_get_matches_from_mut(env::args_os());
    let matches = matches.map_err(|error| error.to_string())?;
    let (name, matches) = matches.subcommand().expect("the arguments were parsed before");
    let command = command.find_subcommand(name).expect("clap matched this subcommand");
    let setting = |arg: &Arg| {
        let key = key_of(arg)?;
        let id = arg.get_id().as_str();
        let values = matches.get_raw(id).into_iter().flatten();
        let values = values.map(|value| value.to_string_lossy().into_owned());
        let values = match id {
            "peers" => values.flat_map(|value| split_peers(&value)).collect(),
            _ => values.collect(),
        };
        let source = match matches.value_source(id) {
            Some(ValueSource::CommandLine) => "a flag",
            Some(ValueSource::EnvVariable) => ENVIRONMENT,
            _ if in_file.contains_key(&key) => "the file",
            _ => "",
        };
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        let is_list = matches!(arg.get_action(), ArgAction::Append);
        Some(Setting { key, help, values, is_list, source })
    };
    Ok(command.get_arguments().filter_map(setting).collect())
}

/// Flags that a file cannot set.
const NOT_IN_FILE: [&str; 3] = ["config", "help", "version"];

/// Returns the command with the values of the file as the defaults of its subcommand `name`.
pub(super) fn as_defaults(command: Command, name: &str, text: &str) -> Result<Command, String> {
    let table: Table = text.parse().map_err(|error| describe(text, &error))?;
    let mut defaults = BTreeMap::new();
    // `build` adds the arguments that clap generates, such as `help`.
    let mut built = command.clone();
    built.build();
    let subcommand = built.find_subcommand(name).ok_or_else(|| format!("no command {name}"))?;
    for (key, value) in table {
        let arg = find(subcommand, &key).ok_or_else(|| unknown_key(subcommand, &key))?;
        defaults.insert(arg.get_id().clone(), texts_of(arg, &key, value)?);
    }
    Ok(command.mut_subcommand(name, |subcommand| {
        // `mut_args` keeps the order of the arguments; `mut_arg` would move each one to the end.
        subcommand.mut_args(|arg| match defaults.remove(arg.get_id()) {
            Some(texts) => arg.default_values(texts),
            None => arg,
        })
    }))
}

fn find<'a>(command: &'a Command, key: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| key_of(arg).as_deref() == Some(key))
}

fn unknown_key(command: &Command, key: &str) -> String {
    let keys: Vec<String> = command.get_arguments().filter_map(key_of).collect();
    let advice = nearest(key, keys.iter().map(String::as_str));
    let advice = advice.map_or_else(String::new, |nearest| format!("did you mean `{nearest}`? "));
    format!("unknown key `{key}`: {advice}`cairnlog config` prints all keys")
}

/// The key of this flag in a file; `None` if a file cannot set it.
fn key_of(arg: &Arg) -> Option<String> {
    let key = arg.get_long()?.replace('-', "_");
    (!NOT_IN_FILE.contains(&&*key)).then_some(key)
}

/// The values as texts, in the form of the command line.
fn texts_of(arg: &Arg, key: &str, value: Value) -> Result<Vec<OsStr>, String> {
    let values = match value {
        Value::Array(values) if matches!(arg.get_action(), ArgAction::Append) => values,
        Value::Array(_) => return Err(format!("`{key}` takes one value, not a list")),
        value => vec![value],
    };
    // Some flags take `on` and `off`, others `true` and `false`. A file may use either.
    let is_switch = arg.get_possible_values().iter().any(|value| value.matches("on", false));
    let text_of = |value| match value {
        Value::String(text) => Ok(OsStr::from(text)),
        Value::Integer(number) => Ok(OsStr::from(number.to_string())),
        Value::Boolean(is_on) if is_switch => Ok(OsStr::from(if is_on { "on" } else { "off" })),
        Value::Boolean(is_so) => Ok(OsStr::from(is_so.to_string())),
        _ => Err(format!("`{key}` must be a string, a whole number, true or false")),
    };
    values.into_iter().map(text_of).collect()
}

/// The error on one line. `toml` would quote the file over several lines.
fn describe(text: &str, error: &toml::de::Error) -> String {
    let start = error.span().map_or(0, |span| span.start.min(text.len()));
    let line = text.as_bytes()[..start].iter().filter(|byte| **byte == b'\n').count() + 1;
    if let Some(quoted) = text.lines().nth(line - 1).and_then(quoted) {
        return format!("line {line}: text needs quotes: {quoted}");
    }
    let message = error.message().replace('\n', ", ");
    format!("line {line}: {message}")
}

/// The line with quotes around its value, if only they are missing.
fn quoted(line: &str) -> Option<String> {
    let (key, value) = line.split_once('=')?;
    let key = key.trim();
    let value = value.split(" #").next()?.trim();
    let is_key = key.starts_with(|c: char| c.is_ascii_alphabetic()) && !key.contains(' ');
    let is_text = !value.is_empty() && !value.contains(['"', '\'', '[', '{']);
    let is_wrong = line.parse::<Table>().is_err();
    (is_key && is_text && is_wrong).then(|| format!("{key} = {}", Value::String(value.to_owned())))
}

/// Similarity of two names, from 0 to 1, above which one may be a misspelling of the other.
const SIMILARITY_MIN: f64 = 0.7;

/// Warnings for variables that look like settings, but that no command reads.
pub(crate) fn unknown_variables() -> Vec<String> {
    let text = |part: std::ffi::OsString| part.to_string_lossy().into_owned();
    unknown(env::vars_os().map(|(name, value)| (text(name), text(value))))
}

fn unknown(variables: impl Iterator<Item = (String, String)>) -> Vec<String> {
    // The build reads this one, and it may still be set when the program runs.
    let mut known = BTreeSet::from(["CAIRNLOG_BUILD_COMMIT".to_owned()]);
    collect(&Args::command(), &mut known);
    let is_unknown = |(name, value): &(String, String)| {
        name.starts_with("CAIRNLOG_") && !known.contains(name) && !is_of_kubernetes(name, value)
    };
    let warning = |(name, _): (String, String)| {
        let advice = nearest(&name, known.iter().map(String::as_str))
            .map_or_else(String::new, |nearest| format!(": did you mean {nearest}?"));
        format!("no command reads the variable {name}{advice}")
    };
    variables.filter(is_unknown).map(warning).collect()
}

fn collect(command: &Command, known: &mut BTreeSet<String>) {
    known.extend(command.get_arguments().filter_map(variable_of));
    command.get_subcommands().for_each(|command| collect(command, known));
}

/// The environment variable of a flag.
fn variable_of(arg: &Arg) -> Option<String> {
    Some(arg.get_env()?.to_string_lossy().into_owned())
}

/// The most similar name, if there is one.
fn nearest<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let plain = |name: &str| name.trim_start_matches("CAIRNLOG_").to_lowercase();
    let similar = known.map(|known| (strsim::jaro(&plain(name), &plain(known)), known));
    let best = similar.max_by(|(one, _), (other, _)| one.total_cmp(other));
    best.filter(|(similarity, _)| *similarity > SIMILARITY_MIN).map(|(_, known)| known)
}

/// Kubernetes sets such variables for a service with the name `cairnlog`.
fn is_of_kubernetes(name: &str, value: &str) -> bool {
    name.contains("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || (name.contains("_PORT") && (value.contains("://") || name.contains("_PORT_")))
}

/// Adds the variable to an error of clap if the refused value comes from there.
pub(super) fn name_source(mut error: Error) -> Error {
    let mut arguments = env::args_os().skip(1);
    let name = arguments.next().unwrap_or_default();
    let root = Args::command();
    let Some(ContextValue::String(refused)) = error.get(ContextKind::InvalidArg) else {
        return error;
    };
    // For example `--segment-bytes <BYTES>`.
    let flag = refused.split(' ').next().unwrap_or_default().to_owned();
    let is_flag = |arg: &&Arg| arg.get_long().is_some_and(|long| flag == format!("--{long}"));
    let command = root.find_subcommand(name);
    let arg = command.and_then(|command| command.get_arguments().find(is_flag));
    let variable = arg.and_then(variable_of).filter(|variable| env::var_os(variable).is_some());
    if let Some(variable) = variable
        && !arguments.any(|given| given.to_string_lossy().split('=').next() == Some(&flag[..]))
    {
        let tip = format!("the value comes from the environment variable {variable}");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Adds to a refusal of settings which of them come from the environment.
pub(crate) fn name_variables(refusal: Failure, args: &ServeArgs) -> Failure {
    let settings = settings(args).unwrap_or_default().into_iter();
    let names = settings.filter(|setting| setting.source == ENVIRONMENT);
    let names =
        names.map(|setting| variable_for(&setting.key)).reduce(|all, name| all + ", " + &name);
    let Some(names) = names else { return refusal };
    refusal.and(&format!("these variables override the file and the defaults: {names}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_variables_are_named() {
        let warnings =
            |name: &str, value: &str| unknown([(name.to_owned(), value.to_owned())].into_iter());
        for (name, right) in [
            ("CAIRNLOG_RETAIN_BYTE", "CAIRNLOG_RETAIN_BYTES"),
            ("CAIRNLOG_PEERS", "CAIRNLOG_PEER"),
            ("CAIRNLOG_TLS", "CAIRNLOG_TLS_DIR"),
            ("CAIRNLOG_NODEID", "CAIRNLOG_NODE_ID"),
            ("CAIRNLOG_SERVERS", "CAIRNLOG_SERVER"),
        ] {
            let expected = format!("no command reads the variable {name}: did you mean {right}?");
            assert_eq!(warnings(name, "1"), [expected]);
        }
        assert_eq!(warnings("CAIRNLOG_XYZ", "1"), ["no command reads the variable CAIRNLOG_XYZ"]);
        for (name, value) in [
            ("CAIRNLOG_PEER", "1=a:1"),
            // Only `append` and `read` use it.
            ("CAIRNLOG_SERVER", "a:1"),
            ("PATH", "/bin"),
            ("CAIRNLOG_SERVICE_HOST", "10.0.0.1"),
            ("CAIRNLOG_PORT", "udp://10.0.0.1:7400"),
            ("CAIRNLOG_PORT_7400_UDP_PROTO", "udp"),
        ] {
            assert_eq!(warnings(name, value), [""; 0], "{name}");
        }
        assert_eq!(warnings("CAIRNLOG_PORT", "7400").len(), 1);
    }
}
