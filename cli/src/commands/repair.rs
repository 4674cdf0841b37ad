//! `repair`: print the plan of a repair, or carry it out.
//!
//! The engine makes the plan. This file decides whether it may run, and tells the user what to do
//! next.
//!
//! Refuses to mark records as lost while other replicas may still have them, unless the user passes
//! `--alone`. `--copy` declares that the directory is a file copy of a running log, whose
//! incomplete tail can be cut off.

use std::fmt::{Display, Write};
use std::path::Path;

use cairnlog_datadir::lineage::StoppedLog;
use cairnlog_engine::LsnRange;
use cairnlog_engine::errors::OpenError;
use cairnlog_engine::offline::{
    DirectoryKind, RepairError, RepairReport, RepairStep, UnreadableRange, repair, repair_copy,
    repair_if,
};
use serde_json::{Value, json};

use super::confirmation::end_preview;
use super::ownership::switch_to_owner_of;
use super::server_logs::{LeftOut, report_uncovered_logs};
use super::stored_tokens::{keep_suspended, suspend_after_loss, suspend_before_loss};
use super::verify::verdict_as_json;
use crate::args::RepairArgs;
use crate::exit::{Context, Exit, Failure, may_be_copy};
use crate::output;

/// Explains why a repair may need more space than its plan says.
const SHARED_BLOCKS: &str = "A reflink (as from `cp` on XFS) or a snapshot of the directory shares \
                             its blocks, so that even overwriting a file needs space";

pub(crate) fn run(args: &RepairArgs) -> Result<(), Failure> {
    let directory = &args.directory.path;
    switch_to_owner_of(directory);
    report_uncovered_logs(directory, LeftOut::UseDirectory);

    let other_members = count_other_members(directory)?;
    let report = run_repair(args, directory, other_members)?;
    if report.is_done && may_lose_end(args, &report, other_members.unwrap_or(0)) {
        suspend_after_loss(directory)?;
    } else if report.is_done && loses_records(&report) {
        keep_suspended(directory)?;
    }
    // The superblock was unreadable for the count of members, but readable for the plan.
    if other_members.is_none() && report.verdict.is_some() {
        let text = "the disk fails to read the log's metadata at times: check it, and try again";
        return Err(format!("{}: {text}", directory.display()).into());
    }
    let other_replicas = replicas_to_ask(args, &report, other_members.unwrap_or(0));

    let printed = output::print_as(args.directory.format, &as_text(&report), &as_json(&report));
    if other_replicas > 0 {
        output::print_message(format_args!(
            "the repair would lose records that another replica may still have (the log has {} \
             replicas): start `cairnlog serve` to fetch them, or add --alone if the other \
             replicas are permanently lost",
            other_replicas + 1
        ));
    }
    if report.missing_bytes > 0 && other_replicas == 0 {
        let error = RepairError::NoSpace { missing_bytes: report.missing_bytes };
        return Err(format!(
            "{error}, and has changed nothing. Free that space, for example by moving the files \
             `*.fork` and `*.replaced-*`, or copy the directory to a larger disk. \
             {SHARED_BLOCKS}"
        )
        .into());
    }
    let may_be_copy = report.verdict.as_ref().is_some_and(may_be_copy);
    if !report.unreadable.is_empty() {
        output::print_message(
            "the disk cannot read these bytes, but they may be intact: check the disk, its cable \
             or its network. A repair takes them for lost if they stay unreadable for 10 seconds",
        );
    } else if !report.is_done && !args.copy && may_be_copy && other_replicas == 0 {
        output::print_message(
            "records are missing. If this directory was copied while the log was in use, add \
             --copy to truncate the log at the gap. Otherwise, the disk has lost these records",
        );
    }
    if report.are_streams_lost {
        output::print_message(
            "cannot repair the streams: `cairnlog verify` lists the checkpoints that are corrupt or \
             missing. Start a node of a cluster, which then fetches a checkpoint from its peers. \
             Otherwise, restore a backup; `cairnlog read --dir` still prints the records",
        );
        return Err(Exit::No.into());
    }
    if report.is_done || report.steps.is_empty() {
        return printed;
    }
    if args.confirm || other_replicas > 0 {
        return Err(Failure::no("nothing was changed"));
    }
    end_preview(printed, args.dry_run)
}

/// The number of other nodes that have the log. `None` if the superblock is unreadable: the plan
/// tells whether it is lost for good.
fn count_other_members(directory: &Path) -> Result<Option<usize>, Failure> {
    match StoppedLog::at(directory).and_then(|log| log.other_members()) {
        Ok(count) => Ok(Some(count)),
        Err(OpenError::Superblock { .. }) => Ok(None),
        Err(error) => Err(Failure::open(directory, &error)),
    }
}

/// Plans the repair. With `--confirm`, carries out that same plan, unless it lacks space, loses
/// records that other replicas may have, or the members are unknown. `other_members` is `None` if
/// the superblock was unreadable.
fn run_repair(
    args: &RepairArgs,
    directory: &Path,
    other_members: Option<usize>,
) -> Result<RepairReport, Failure> {
    let others = other_members.unwrap_or(0);
    let is_approved = |plan: &RepairReport| {
        let are_members_known = other_members.is_some() || plan.verdict.is_none();
        let may_run = are_members_known
            && replicas_to_ask(args, plan, others) == 0
            && plan.missing_bytes == 0;
        if may_run && may_lose_end(args, plan, others) {
            suspend_before_loss(directory);
        } else if may_run && loses_records(plan) {
            // In case the repair is interrupted. The call after it reports a failure.
            let _ = keep_suspended(directory);
        }
        may_run
    };
    let result = match (args.confirm, args.copy) {
        (false, false) => repair(directory, false),
        (false, true) => repair_copy(directory, others > 0, false),
        (true, false) => repair_if(directory, DirectoryKind::Original, &is_approved),
        (true, true) if others > 0 => {
            repair_if(directory, DirectoryKind::CopyOfReplica, &is_approved)
        }
        (true, true) => repair_if(directory, DirectoryKind::CopyOfStandaloneLog, &is_approved),
    };
    match result {
        // Not every file system tells the plan which blocks are shared.
        Err(RepairError::Open(error @ OpenError::Full(_))) => Err(format!(
            "{error}. {SHARED_BLOCKS}. Free about the size of the corrupt files, and run the \
             command again: it continues where it stopped"
        )
        .into()),
        Err(RepairError::Open(error)) => Err(Failure::open(directory, &error)),
        result => result.context(directory.display()),
    }
}

/// The number of other replicas that may still have the records that a plan loses.
fn replicas_to_ask(args: &RepairArgs, plan: &RepairReport, other_members: usize) -> usize {
    if loses_records(plan) && !args.alone { other_members } else { 0 }
}

/// Whether the newest records may be gone for good. Unlike a lost range, that leaves no trace in
/// the log.
fn may_lose_end(args: &RepairArgs, plan: &RepairReport, other_members: usize) -> bool {
    plan.may_lack_end && (other_members == 0 || args.alone)
}

/// Whether the plan loses records that another replica may have.
fn loses_records(report: &RepairReport) -> bool {
    let accepts_loss = |step: &RepairStep| {
        matches!(step, RepairStep::AcceptLoss { .. } | RepairStep::EndLog { .. })
    };
    !report.lost().is_empty() || report.steps.iter().any(accepts_loss)
}

fn as_text(report: &RepairReport) -> String {
    let mut text = String::new();
    let mut line = |name: &str, value: &dyn Display| {
        // Writing to a string does not fail.
        let _ = writeln!(text, "{name:<9} {value}");
    };
    match &report.verdict {
        Some(verdict) => line("end", verdict),
        None => line("end", &"both copies of the log's metadata (superblock) are corrupt"),
    }
    for UnreadableRange { name, offsets, .. } in &report.unreadable {
        line(
            "disk",
            &format_args!("cannot read bytes {}..{} of {name}", offsets.start, offsets.end),
        );
    }
    if report.are_streams_lost {
        line("lost", &"all streams: no checkpoint is usable, and the oldest records are gone");
    } else if report.steps.is_empty() {
        line("repair", &"no corruption was found");
    }
    for step in &report.steps {
        line(if report.is_done { "done" } else { "would" }, step);
    }
    for range in report.lost() {
        line("lost", &format_args!("records {}..{}", range.start, range.end));
    }
    for name in &report.kept {
        line("kept", name);
    }
    if !report.keeps_originals {
        line("space", &"the disk has no space for copies of the corrupt files, so none is kept");
    }
    text
}

fn as_json(report: &RepairReport) -> Value {
    let lost = report.lost();
    let range =
        |range: &LsnRange| json!({ "from_lsn": range.start.get(), "to_lsn": range.end.get() });
    let unreadable = |UnreadableRange { name, offsets, .. }: &UnreadableRange| json!({ "name": name, "from_offset": offsets.start, "to_offset": offsets.end });
    json!({
        "verdict": report.verdict.as_ref().map(verdict_as_json),
        "steps": report.steps.iter().map(step_as_json).collect::<Vec<_>>(),
        "lost": lost.iter().map(range).collect::<Vec<_>>(),
        "unreadable": report.unreadable.iter().map(unreadable).collect::<Vec<_>>(),
        "streams_lost": report.are_streams_lost,
        "kept": report.kept,
        "keeps_originals": report.keeps_originals,
        "missing_bytes": report.missing_bytes,
        "done": report.is_done,
    })
}

fn step_as_json(step: &RepairStep) -> Value {
    let step_with_range = |kind: &str, segment: &u64, offset: &u64, lsns: &LsnRange| {
        json!({
            "kind": kind, "segment": segment, "offset": offset,
            "from_lsn": lsns.start.get(), "to_lsn": lsns.end.get(),
        })
    };
    let mut value = match step {
        RepairStep::RebuildSuperblock => json!({ "kind": "rebuild_superblock" }),
        RepairStep::MendSegment { segment } => json!({ "kind": "mend", "segment": segment }),
        RepairStep::RewriteSegment { segment } => json!({ "kind": "rewrite", "segment": segment }),
        RepairStep::GiveUp { segment, offset, lsns } => {
            step_with_range("give_up", segment, offset, lsns)
        }
        RepairStep::SetAside { name } => json!({ "kind": "set_aside", "name": name }),
        RepairStep::RebuildCheckpoint { name } => {
            json!({ "kind": "rebuild_checkpoint", "name": name })
        }
        RepairStep::DiscardCheckpoint { name } => {
            json!({ "kind": "discard_checkpoint", "name": name })
        }
        RepairStep::EndLog { segment, offset, lsns } => {
            step_with_range("end_log", segment, offset, lsns)
        }
        RepairStep::AcceptLoss { end_lsn } => {
            json!({ "kind": "accept_loss", "end_lsn": end_lsn.get() })
        }
        _ => json!({ "kind": "other" }),
    };
    value["what"] = step.to_string().into();
    value
}
