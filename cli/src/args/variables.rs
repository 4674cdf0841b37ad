//! Diagnostics for environment variables.
//!
//! A variable is easily forgotten, because it is set somewhere else. So every error that a variable
//! may have caused mentions it, and a misspelled variable gets a warning.

use std::collections::BTreeSet;
use std::env;

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Command, CommandFactory, Error};

use super::location::CLIENT_TLS_VARIABLE;
use super::serve::variable_for;
use super::settings::{Source, most_similar, settings};
use super::{Args, ServeArgs};
use crate::exit::Failure;

/// Warnings for variables that look like settings, but that no command reads.
pub(crate) fn unknown_variables() -> Vec<String> {
    let variables = env::vars_os().map(|(name, value)| {
        (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
    });
    warnings_for_unknown(variables)
}

/// Returns a warning for each unknown variable among these pairs of name and value.
fn warnings_for_unknown(variables: impl Iterator<Item = (String, String)>) -> Vec<String> {
    // The build reads this variable, and it may still be set when the program runs.
    let mut known = BTreeSet::from(["CAIRNLOG_BUILD_COMMIT".to_owned()]);
    known.insert(CLIENT_TLS_VARIABLE.to_owned());
    collect_variables(&Args::command(), &mut known);

    let mut warnings = Vec::new();
    for (name, value) in variables {
        if !name.starts_with("CAIRNLOG_")
            || known.contains(&name)
            || is_injected_by_kubernetes(&name, &value)
        {
            continue;
        }
        let advice = match most_similar(&name, known.iter().map(String::as_str)) {
            Some(similar) => format!(": did you mean {similar}?"),
            None => String::new(),
        };
        warnings.push(format!("unknown environment variable {name} is ignored{advice}"));
    }
    warnings
}

fn collect_variables(command: &Command, variables: &mut BTreeSet<String>) {
    variables.extend(command.get_arguments().filter_map(variable_of));
    for subcommand in command.get_subcommands() {
        collect_variables(subcommand, variables);
    }
}

/// The environment variable of a flag.
fn variable_of(arg: &Arg) -> Option<String> {
    Some(arg.get_env()?.to_string_lossy().into_owned())
}

/// Whether Kubernetes has injected this variable, as it does for a service named `cairnlog`.
fn is_injected_by_kubernetes(name: &str, value: &str) -> bool {
    name.contains("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || (name.contains("_PORT") && (value.contains("://") || name.contains("_PORT_")))
}

/// Adds a tip to a clap error if the rejected value comes from an environment variable.
pub(super) fn add_variable_tip(mut error: Error) -> Error {
    if let Some(variable) = variable_with_refused_value(&error) {
        let tip = format!("the value comes from the environment variable {variable}");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

fn variable_with_refused_value(error: &Error) -> Option<String> {
    // `refused` is the rejected flag, for example `--segment-bytes <BYTES>`.
    let ContextValue::String(refused) = error.get(ContextKind::InvalidArg)? else { return None };
    let flag = refused.split(' ').next()?;
    let long = flag.strip_prefix("--")?;

    let mut arguments = env::args_os().skip(1);
    let root = Args::command();
    let command = root.find_subcommand(arguments.next()?)?;
    let arg = command.get_arguments().find(|arg| arg.get_long() == Some(long))?;
    let variable = variable_of(arg)?;

    let is_set = env::var_os(&variable).is_some();
    let is_overridden =
        arguments.any(|word| word.to_string_lossy().split('=').next() == Some(flag));
    (is_set && !is_overridden).then_some(variable)
}

/// Extends a configuration error of `serve` with the environment variables that are in effect.
pub(crate) fn add_variables_note(failure: Failure, args: &ServeArgs) -> Failure {
    let names: Vec<String> = settings(args)
        .unwrap_or_default()
        .iter()
        .filter(|setting| setting.source == Some(Source::Environment))
        .map(|setting| variable_for(&setting.key))
        .collect();
    if names.is_empty() {
        return failure;
    }
    let names = names.join(", ");
    failure.with_note(&format!(
        "these environment variables override the configuration file and the defaults: {names}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_variables_are_named() {
        let warnings = |name: &str, value: &str| {
            warnings_for_unknown([(name.to_owned(), value.to_owned())].into_iter())
        };
        for (name, right) in [
            ("CAIRNLOG_RETAIN_BYTE", "CAIRNLOG_RETAIN_BYTES"),
            ("CAIRNLOG_PEERS", "CAIRNLOG_PEER"),
            ("CAIRNLOG_TLS", "CAIRNLOG_TLS_DIR"),
            ("CAIRNLOG_CLIENT_TLS", "CAIRNLOG_CLIENT_TLS_DIR"),
            ("CAIRNLOG_NODEID", "CAIRNLOG_NODE_ID"),
            ("CAIRNLOG_SERVERS", "CAIRNLOG_SERVER"),
        ] {
            let expected =
                format!("unknown environment variable {name} is ignored: did you mean {right}?");
            assert_eq!(warnings(name, "1"), [expected]);
        }
        assert_eq!(
            warnings("CAIRNLOG_XYZ", "1"),
            ["unknown environment variable CAIRNLOG_XYZ is ignored"]
        );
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
