//! `verify`: check every byte of each log in a directory, and print the engine's reports.
//! `digest::compare` compares the records with earlier digests.
//!
//! In the output, "whole" means intact.
//!
//! Invariants
//!  VERIFYCMD-1. The verdict and the exit code cover all logs of a server, unless `--log` chooses
//!               one. Test: `verify_covers_all_logs` in tests/backup/several_logs.rs.

use std::fmt::{Display, Write};

use cairnlog_engine::errors::{Corruption, OpenError};
use cairnlog_engine::offline::VerifyReport;
use cairnlog_engine::{Lsn, Verdict};
use serde_json::{Value, json};

use super::digest::compare::{Comparison, compare};
use super::digest::file::DigestFile;
use super::server_logs::{self, ServerLog};
use super::tiered;
use crate::args::{Format, Location, VerifyArgs};
use crate::exit::{Exit, Failure};
use crate::output;
use crate::progress::Progress;

pub(crate) fn run(args: &VerifyArgs) -> Result<(), Failure> {
    let mut files = Vec::new();
    for path in &args.against {
        files.push(DigestFile::read(path)?);
    }
    let Location::Directory(directory) = &args.location else {
        if args.against.is_empty() {
            let text = "cannot verify a log's files through --server: use --dir DIR, or add \
                        --against FILE to compare the server's records with a file from `cairnlog \
                        digest`";
            return Err(text.into());
        }
        let comparison = compare(&args.location, &[], &files, args.since)?;
        return print_comparison(args.format, &comparison);
    };

    let listed = if args.log.is_given() {
        Ok(vec![ServerLog::alone(directory)])
    } else {
        server_logs::complete_in(directory)
    };
    let (logs, list_failure) = match listed {
        Ok(logs) => (logs, None),
        Err(failure) => (server_logs::all_in(directory), Some(failure)),
    };
    let mut checked = Vec::new();
    for log in &logs {
        checked.push(CheckedLog { log, finding: verify_log(log)? });
    }
    // A single log that cannot be checked at all gets an error message instead of a report.
    if let [only] = &checked[..]
        && let Finding::Unusable { reason, .. } = &only.finding
    {
        if args.format == Format::Json {
            output::print_json(&only.as_json())?;
        }
        return Err(Failure::no(reason).with_note("`cairnlog repair` shows what can be repaired"));
    }

    let is_intact = checked.iter().all(CheckedLog::is_intact);
    if let Some(failure) = list_failure.filter(|_| is_intact) {
        // A log may have been left out, and no report of damage explains the failed read.
        return Err(failure);
    }
    let comparison = match compare(&args.location, &logs, &files, args.since) {
        // The damage may have caused this error, and the damage report matters more.
        Err(failure) if !is_intact => {
            let reason = failure.message.unwrap_or_default();
            Comparison {
                texts: vec![format!("the digests were not compared: {reason}")],
                ..Comparison::default()
            }
        }
        comparison => comparison?,
    };

    let mut json = all_as_json(&checked, &comparison);
    if !args.against.is_empty() {
        json["digests"] = comparison.json.clone().into();
    }
    output::print_as(args.format, &all_as_text(&checked, &comparison), &json)?;
    if is_intact && !comparison.has_changed { Ok(()) } else { Err(Exit::No.into()) }
}

/// A log, with the result of verifying it.
struct CheckedLog<'a> {
    log: &'a ServerLog,
    finding: Finding,
}

enum Finding {
    Report(Box<VerifyReport>),
    /// The records cannot be checked at all. `kind` becomes `verdict.kind` in the JSON output.
    Unusable {
        kind: &'static str,
        reason: String,
    },
}

/// Verifies one log. Problems are returned as a [`Finding`]. The exception is log 1: if it is
/// missing or unreadable, the command fails.
fn verify_log(log: &ServerLog) -> Result<Finding, Failure> {
    let unusable = |kind, reason| Ok(Finding::Unusable { kind, reason });
    if log.is_another_log() {
        let reason = format!(
            "the directory of log {} contains a different log: check whether mounts or symbolic \
             links were swapped",
            log.number
        );
        return unusable("another_log", reason);
    }
    let mut progress = Progress::of_bytes();
    let verified = cairnlog_engine::offline::verify(&log.directory, &mut |done, total| {
        progress.show(done, total)
    });
    progress.clear();
    match verified {
        Ok(mut report) => {
            // The report already tells why a log cannot be read.
            if let Ok(Some(cold_lsns)) = tiered::cold_lsns(&log.directory) {
                let cold = tiered::describe_cold(&cold_lsns);
                report.notes.push(format!("{cold}: `cairnlog backup verify` checks them"));
            }
            Ok(Finding::Report(Box::new(report)))
        }
        // Without a superblock the log is damaged: exit code 1, not 2.
        Err(error @ OpenError::Superblock { .. }) => unusable("no_superblock", error.to_string()),
        Err(error) if log.number == 1 => Err(Failure::open(&log.directory, &error)),
        Err(OpenError::NotFound(_) | OpenError::NotALog { .. }) => {
            let reason = "the log's directory is missing or contains no log: check that its disk \
                          is mounted. If the disk is lost, create an empty directory for this log \
                          and start the node, which then copies the log from other nodes. If no \
                          node has the log, restore it from a backup with `cairnlog restore \
                          --log`";
            unusable("missing", reason.to_owned())
        }
        Err(error) => unusable("unreadable", error.to_string()),
    }
}

impl CheckedLog<'_> {
    fn is_intact(&self) -> bool {
        matches!(&self.finding, Finding::Report(report) if report.is_whole())
    }

    fn as_json(&self) -> Value {
        match &self.finding {
            Finding::Report(report) => as_json(report),
            Finding::Unusable { kind, reason } => {
                json!({ "whole": false, "verdict": json!({ "kind": kind, "reason": reason }) })
            }
        }
    }
}

/// Builds the JSON report. Log 1 is described at the top level, and the other logs under `logs`.
/// The top-level fields `whole` and `verdict` cover all logs.
fn all_as_json(checked: &[CheckedLog<'_>], comparison: &Comparison) -> Value {
    let mut json = checked[0].as_json();
    if let Some(damaged) = checked.iter().find(|entry| !entry.is_intact()) {
        json["whole"] = false.into();
        json["verdict"] = damaged.as_json()["verdict"].take();
        if checked.len() > 1 {
            json["verdict"]["log"] = damaged.log.number.into();
        }
    } else if comparison.has_changed {
        json["whole"] = false.into();
        json["verdict"] = json!({ "kind": "changed" });
    }
    if checked.len() > 1 {
        let other_logs = checked[1..].iter().map(|other| {
            let mut json = other.as_json();
            json["log"] = other.log.number.into();
            json["directory"] = other.log.directory.display().to_string().into();
            json
        });
        json["logs"] = other_logs.collect();
    }
    json
}

fn all_as_text(checked: &[CheckedLog<'_>], comparison: &Comparison) -> String {
    let mut text = String::new();
    let verdict = if !checked.iter().all(CheckedLog::is_intact) {
        "damaged"
    } else if comparison.has_changed {
        "changed"
    } else {
        "whole"
    };
    add_line(&mut text, "verdict", &verdict);
    for digests in &comparison.texts {
        add_line(&mut text, "digests", digests);
    }
    for entry in checked {
        if checked.len() > 1 {
            let ServerLog { number, directory, .. } = entry.log;
            let state = if entry.is_intact() { "whole" } else { "damaged" };
            text.push('\n');
            add_line(
                &mut text,
                "log",
                &format_args!("{number} in {}: {state}", directory.display()),
            );
        }
        match &entry.finding {
            Finding::Report(report) => add_report(&mut text, report),
            Finding::Unusable { reason, .. } => add_line(&mut text, "damage", reason),
        }
    }
    text
}

fn add_line(text: &mut String, name: &str, value: &dyn Display) {
    // Writing to a string does not fail.
    let _ = writeln!(text, "{name:<9} {value}");
}

fn print_comparison(format: Format, comparison: &Comparison) -> Result<(), Failure> {
    let is_intact = !comparison.has_changed;
    let verdict = if is_intact { "whole" } else { "changed" };
    let kind = if is_intact { "clean" } else { "changed" };
    let json = json!({
        "whole": is_intact, "verdict": json!({ "kind": kind }), "digests": comparison.json,
    });
    let lines = comparison.texts.iter().map(|text| format!("digests   {text}\n"));
    let text = format!("verdict   {verdict}\n{}", lines.collect::<String>());
    output::print_as(format, &text, &json)?;
    if is_intact { Ok(()) } else { Err(Exit::No.into()) }
}

fn add_report(text: &mut String, report: &VerifyReport) {
    let mut line = |name: &str, value: &dyn Display| add_line(text, name, value);
    line("end", &report.verdict);
    if matches!(report.verdict, Verdict::TornTail { .. }) && report.writer_lives {
        line(
            "",
            &"another process is writing to the log, so the incomplete data at its end is \
                 probably a write in progress",
        );
    }
    let first = report.first_lsn;
    let end = report.end_lsn;
    line("records", &format_args!("{} (LSN {first} up to, not including, {end})", report.records));
    if report.horizon_lsn > Lsn::NONE {
        let (removed, horizon) = (report.removed_records, report.horizon_lsn);
        line(
            "compacted",
            &format_args!("{removed} records removed before LSN {horizon} (the horizon)"),
        );
    }
    line("batches", &report.batches);
    line("segments", &report.segments);
    line("bytes", &output::format_bytes(report.bytes));
    for damage in &report.damage {
        line("damage", damage);
    }
    line(
        "files",
        &format_args!(
            "{} checkpoints, {} parity files, {} fork files",
            report.checkpoints, report.parity_files, report.forks
        ),
    );
    for file in &report.damaged_files {
        line("damage", &format_args!("{}: {}", file.name, file.fault));
    }
    for missing in &report.missing_records {
        let (stream, sequences) = (missing.stream.escape_debug(), &missing.sequences);
        line(
            "damage",
            &format_args!("stream {stream} lacks its records {sequences:?}: restore a backup"),
        );
    }
    for range in &report.lost {
        line(
            "lost",
            &format_args!(
                "records {}..{}, marked as lost by an earlier repair",
                range.start, range.end
            ),
        );
    }
    for note in &report.notes {
        line("note", note);
    }
    for name in &report.foreign {
        line("foreign", &name.escape_debug());
    }
}

fn as_json(report: &VerifyReport) -> Value {
    let end = verdict_as_json(&report.verdict);
    let damage_at_end = match &report.verdict {
        Verdict::Damaged(corruption) => Some(corruption),
        _ => None,
    };
    let damage: Vec<Value> =
        report.damage.iter().chain(damage_at_end).map(corruption_as_json).collect();
    // In JSON, `verdict` covers the whole log, which may end cleanly but be damaged elsewhere.
    let has_clean_end = matches!(report.verdict, Verdict::Clean | Verdict::TornTail { .. });
    let verdict = match damage.first() {
        Some(first) if has_clean_end => {
            let mut verdict = first.clone();
            verdict["kind"] = "damaged".into();
            verdict
        }
        _ if has_clean_end && !report.is_whole() => json!({ "kind": "damaged" }),
        _ => end.clone(),
    };
    json!({
        "whole": report.is_whole(),
        "verdict": verdict,
        "end": end,
        "first_lsn": report.first_lsn.get(),
        "end_lsn": report.end_lsn.get(),
        "segments": report.segments,
        "batches": report.batches,
        "records": report.records,
        "removed_records": report.removed_records,
        "horizon_lsn": report.horizon_lsn.get(),
        "bytes": report.bytes,
        "damage": damage,
        "checkpoints": report.checkpoints,
        "parity_files": report.parity_files,
        "forks": report.forks,
        "damaged_files": report.damaged_files.iter().map(|file| json!({
            "name": file.name, "fault": file.fault.to_string(),
        })).collect::<Vec<_>>(),
        "missing_records": report.missing_records.iter().map(|missing| json!({
            "stream": missing.stream,
            "from_sequence": missing.sequences.start, "to_sequence": missing.sequences.end,
        })).collect::<Vec<_>>(),
        "lost": report.lost.iter().map(|range| json!({
            "from_lsn": range.start.get(), "to_lsn": range.end.get(),
        })).collect::<Vec<_>>(),
        "foreign": report.foreign,
        "notes": report.notes,
        "writer_lives": report.writer_lives,
    })
}

/// Converts a verdict to a JSON object, whose field `kind` identifies the variant.
pub(super) fn verdict_as_json(verdict: &Verdict) -> Value {
    match verdict {
        Verdict::Clean => json!({ "kind": "clean" }),
        Verdict::TornTail { segment, offset, lsn, batches } => json!({
            "kind": "torn_tail", "segment": segment, "offset": offset, "lsn": lsn.get(),
            "batches": batches,
        }),
        Verdict::Damaged(corruption) => {
            let mut value = corruption_as_json(corruption);
            value["kind"] = "damaged".into();
            value
        }
        Verdict::LostDurable { range, segment, offset } => json!({
            "kind": "lost_durable", "segment": segment, "offset": offset,
            "from_lsn": range.start.get(), "to_lsn": range.end.get(),
        }),
        other => json!({ "kind": other.to_string() }),
    }
}

/// Converts a corruption to a JSON object with its position and cause.
pub(super) fn corruption_as_json(corruption: &Corruption) -> Value {
    json!({
        "segment": corruption.segment,
        "offset": corruption.offset,
        "lsn": corruption.lsn.get(),
        "fault": corruption.fault.to_string(),
    })
}
