//! Warns of a small number without a unit in a limit that deletes records. `--keep-for 7` is valid,
//! and means seven seconds, but its author probably thought of days.

use clap::ArgMatches;
use clap::parser::ValueSource;

use super::serve::variable_for;

/// Limits that have the same unit.
struct Limits {
    /// The names of their fields, which are also their keys in a configuration file.
    keys: &'static str,
    unit: &'static str,
    symbol: &'static str,
    /// The unit that the user probably meant.
    likely_symbol: &'static str,
    /// Numbers from this one on get no warning.
    plausible_min: u64,
}

const LIMITS: [Limits; 2] = [
    Limits {
        keys: "backup_keep_for dead_for expire_idle kafka_keep_for keep_for keep_tombstones \
               key_lag retain_seconds undo_seconds",
        unit: "second",
        symbol: "s",
        likely_symbol: "d",
        plausible_min: 3600,
    },
    Limits {
        keys: "keep_bytes retain_bytes retain_disk_bytes retain_for_followers_bytes",
        unit: "byte",
        symbol: "B",
        likely_symbol: "MiB",
        plausible_min: 64 << 10,
    },
];

/// The warnings for the command that `matches` has selected.
pub(super) fn warnings(mut matches: &ArgMatches) -> Vec<String> {
    while let Some((_, subcommand)) = matches.subcommand() {
        matches = subcommand;
    }
    let mut warnings = Vec::new();
    for limits in &LIMITS {
        warnings.extend(limits.keys.split(' ').filter_map(|key| limits.warning(matches, key)));
    }
    let settings = matches.try_get_raw("set").ok().flatten().into_iter().flatten();
    warnings.extend(settings.filter_map(|setting| warning_for_kafka(setting.to_str()?)));
    warnings
}

/// The warning for `--set NAME=VALUE`. Kafka's settings take no unit.
fn warning_for_kafka(setting: &str) -> Option<String> {
    let [times, sizes] = &LIMITS;
    let (name, value) = setting.split_once('=')?;
    let number: u64 = value.parse().ok()?;
    let (plausible_min, unit, flag) = match name {
        "retention.ms" => (1000 * times.plausible_min, "milliseconds", "--keep-for"),
        "retention.bytes" => (sizes.plausible_min, "bytes", "--keep-bytes"),
        _ => return None,
    };
    let is_small = (1..plausible_min).contains(&number);
    is_small.then(|| format!("--set {setting} means {number} {unit}: {flag} takes a unit"))
}

impl Limits {
    fn warning(&self, matches: &ArgMatches, key: &str) -> Option<String> {
        let text = matches.try_get_raw(key).ok()??.next_back()?.to_str()?;
        let number: u64 = text.parse().ok()?;
        // 0 is the same in every unit.
        if !(1..self.plausible_min).contains(&number) {
            return None;
        }
        let setting = match matches.value_source(key)? {
            ValueSource::CommandLine => format!("--{} {text}", key.replace('_', "-")),
            ValueSource::EnvVariable => format!("{}={text}", variable_for(key)),
            // The values of the file are installed as defaults. No built-in default is bare.
            _ => format!("`{key} = {text}` in the configuration file"),
        };
        let Limits { unit, symbol, likely_symbol, .. } = self;
        let plural = if number == 1 { "" } else { "s" };
        Some(format!(
            "{setting} has no unit, and means {number} {unit}{plural}: add the unit that you \
             mean, as in \"{number}{likely_symbol}\" or \"{number}{symbol}\""
        ))
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, CommandFactory};

    use super::*;
    use crate::args::Args;

    fn has_flag(command: &Command, key: &str) -> bool {
        let flag = key.replace('_', "-");
        command.get_arguments().any(|arg| arg.get_id() == key && arg.get_long() == Some(&flag))
            || command.get_subcommands().any(|subcommand| has_flag(subcommand, key))
    }

    #[test]
    fn small_limits_get_a_warning_under_kafkas_names_too() {
        for (flags, count) in [
            ("--set retention.ms=7 --set retention.bytes=7", 2),
            ("--set retention.ms=3600000 --set retention.bytes=-1 --set segment.ms=7", 0),
            ("--keep-for -1 --keep-bytes -1", 0),
        ] {
            let words = format!("cairnlog topic set a --server a:1 {flags}");
            let matches = Args::command().try_get_matches_from(words.split(' ')).unwrap();
            assert_eq!(warnings(&matches).len(), count, "{flags}");
        }
    }

    #[test]
    fn each_limit_is_a_flag() {
        let root = Args::command();
        for key in LIMITS.iter().flat_map(|limits| limits.keys.split(' ')) {
            assert!(has_flag(&root, key), "{key}");
        }
    }
}
