//! The settings of `serve`, from flags, environment variables, a configuration file, and defaults.
//!
//! Each key in the file is a flag name with `-` replaced by `_`, and its value is parsed like the
//! flag's. The file's values are installed as clap defaults, so flags and environment variables
//! take precedence.
//!
//! Invariants
//!  SETTINGS-1. Every key is used or refused, never ignored. Test: `a_file_is_checked`.

use std::collections::BTreeMap;
use std::env;
use std::fs;
use std::path::Path;

use cairnlog_client::text_file::{decode_text, describe_lookalike};
use clap::builder::OsStr;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory};
use toml::{Table, Value};

use super::peers::split_peers;
use super::{Args, ServeArgs};
use crate::exit::{Context, Failure};

/// The Jaro similarity (0 to 1) above which a name is treated as a likely misspelling.
const SIMILARITY_MIN: f64 = 0.7;

/// Where a setting that differs from its default comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Flag,
    Environment,
    File,
}

impl Source {
    pub(crate) fn description(self) -> &'static str {
        match self {
            Source::Flag => "a flag",
            Source::Environment => "the environment",
            Source::File => "the file",
        }
    }
}

/// A setting, as a configuration file would contain it.
#[derive(Debug)]
pub(crate) struct Setting {
    pub(crate) key: String,
    pub(crate) help: String,
    /// Empty when the setting is not set.
    pub(crate) values: Vec<String>,
    /// Whether the setting accepts several values.
    pub(crate) is_list: bool,
    /// `None` for a default.
    pub(crate) source: Option<Source>,
}

/// All settings of this process: from its arguments, its environment and its configuration file.
pub(crate) fn settings(args: &ServeArgs) -> Result<Vec<Setting>, Failure> {
    let text = match &args.config {
        Some(path) => read_file(path)?,
        None => String::new(),
    };
    // A syntax error is reported by `with_file_as_defaults` below.
    let file = text.parse::<Table>().unwrap_or_default();

    let mut command = with_file_as_defaults(Args::command(), "config", &text)?;
    let matches =
        command.try_get_matches_from_mut(env::args_os()).map_err(|error| error.to_string())?;
    let (name, matches) = matches.subcommand().expect("the arguments were parsed before");
    let command = command.find_subcommand(name).expect("clap matched this subcommand");
    Ok(command.get_arguments().filter_map(|arg| setting_of(arg, matches, &file)).collect())
}

/// The text of a configuration file.
pub(super) fn read_file(path: &Path) -> Result<String, Failure> {
    fs::read(path).and_then(decode_text).context(path.display())
}

/// Returns `None` for an argument that a file cannot set.
fn setting_of(arg: &Arg, matches: &ArgMatches, file: &Table) -> Option<Setting> {
    let key = key_of(arg)?;
    let id = arg.get_id().as_str();

    let mut values = Vec::new();
    for value in matches.get_raw(id).into_iter().flatten() {
        let value = value.to_string_lossy();
        if id == "peers" {
            values.extend(split_peers(&value));
        } else {
            values.push(value.into_owned());
        }
    }
    let source = match matches.value_source(id) {
        Some(ValueSource::CommandLine) => Some(Source::Flag),
        Some(ValueSource::EnvVariable) => Some(Source::Environment),
        _ if file.contains_key(&key) => Some(Source::File),
        _ => None,
    };
    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let is_list = matches!(arg.get_action(), ArgAction::Append);
    Some(Setting { key, help, values, is_list, source })
}

/// Flags that a file cannot set.
const NOT_IN_FILE: [&str; 3] = ["config", "help", "version"];

/// Installs the values in the TOML `text` as the defaults of the subcommand `name`.
pub(super) fn with_file_as_defaults(
    command: Command,
    name: &str,
    text: &str,
) -> Result<Command, String> {
    let table: Table = text.parse().map_err(|error| describe_toml_error(text, &error))?;
    let mut defaults = BTreeMap::new();
    // `build` adds the arguments that clap generates, such as `help`.
    let mut built = command.clone();
    built.build();
    let subcommand =
        built.find_subcommand(name).ok_or_else(|| format!("unknown command `{name}`"))?;
    for (key, value) in table {
        let arg =
            find_argument(subcommand, &key).ok_or_else(|| unknown_key_error(subcommand, &key))?;
        defaults.insert(arg.get_id().clone(), to_flag_values(arg, &key, value)?);
    }
    Ok(command.mut_subcommand(name, |subcommand| {
        // `mut_args` keeps the order of the arguments; `mut_arg` would move each one to the end.
        subcommand.mut_args(|arg| match defaults.remove(arg.get_id()) {
            Some(texts) => arg.default_values(texts),
            None => arg,
        })
    }))
}

fn find_argument<'a>(command: &'a Command, key: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|arg| key_of(arg).as_deref() == Some(key))
}

fn unknown_key_error(command: &Command, key: &str) -> String {
    let keys: Vec<String> = command.get_arguments().filter_map(key_of).collect();
    let advice = match most_similar(key, keys.iter().map(String::as_str)) {
        Some(similar) => format!("did you mean `{similar}`? "),
        None => String::new(),
    };
    format!("unknown key `{key}`: {advice}`cairnlog config` prints all keys")
}

/// Returns the candidate that the misspelled key or variable `name` most likely refers to.
pub(super) fn most_similar<'a>(
    name: &str,
    candidates: impl Iterator<Item = &'a str>,
) -> Option<&'a str> {
    let normalize = |name: &str| name.trim_start_matches("CAIRNLOG_").to_lowercase();
    let similarity = |candidate: &str| strsim::jaro(&normalize(name), &normalize(candidate));
    let best = candidates.max_by(|a, b| similarity(a).total_cmp(&similarity(b)))?;
    (similarity(best) > SIMILARITY_MIN).then_some(best)
}

/// The key of this flag in a file; `None` if a file cannot set it.
fn key_of(arg: &Arg) -> Option<String> {
    let key = arg.get_long()?.replace('-', "_");
    (!NOT_IN_FILE.contains(&&*key)).then_some(key)
}

/// Converts a TOML value to the strings that the flag would take on the command line.
fn to_flag_values(arg: &Arg, key: &str, value: Value) -> Result<Vec<OsStr>, String> {
    let values = match value {
        Value::Array(values) if matches!(arg.get_action(), ArgAction::Append) => values,
        Value::Array(_) => {
            return Err(format!(
                "cannot set `{key}` to a list: specify a single \
                                               value"
            ));
        }
        value => vec![value],
    };
    // Some flags take `on` and `off`, others `true` and `false`. A file may use either.
    let is_switch = arg.get_possible_values().iter().any(|value| value.matches("on", false));
    let text_of = |value| match value {
        Value::String(text) => Ok(OsStr::from(text)),
        Value::Integer(number) => Ok(OsStr::from(number.to_string())),
        Value::Boolean(is_on) if is_switch => Ok(OsStr::from(if is_on { "on" } else { "off" })),
        Value::Boolean(boolean) => Ok(OsStr::from(boolean.to_string())),
        _ => Err(format!(
            "`{key}` has a value of an unsupported type: use a string, a whole number, true or \
             false"
        )),
    };
    values.into_iter().map(text_of).collect()
}

/// Describes a TOML error on one line. The `toml` crate would quote the file over several lines.
pub(super) fn describe_toml_error(text: &str, error: &toml::de::Error) -> String {
    let start = error.span().map_or(0, |span| span.start.min(text.len()));
    let line = text.as_bytes()[..start].iter().filter(|byte| **byte == b'\n').count() + 1;
    let content = text.lines().nth(line - 1).unwrap_or_default();
    if let Some(lookalike) = describe_lookalike(content) {
        return format!("line {line}: {lookalike}");
    }
    if let Some(corrected) = with_quotes(content) {
        return format!("line {line}: the value is a string without quotes; write {corrected}");
    }
    let message = error.message().replace('\n', ", ");
    format!("line {line}: {message}")
}

/// Returns the line with its value quoted, if the missing quotes are what makes the line invalid.
fn with_quotes(line: &str) -> Option<String> {
    let (key, value) = line.split_once('=')?;
    let key = key.trim();
    let value = value.split(" #").next()?.trim();
    let is_key = key.starts_with(|c: char| c.is_ascii_alphabetic()) && !key.contains(' ');
    let is_text = !value.is_empty() && !value.contains(['"', '\'', '[', '{']);
    let is_invalid = line.parse::<Table>().is_err();
    (is_key && is_text && is_invalid)
        .then(|| format!("{key} = {}", Value::String(value.to_owned())))
}
