//! `group`: list, describe, move and delete the groups of Kafka clients and of workers.

use std::collections::BTreeMap;

use cairnlog_kafka::operator::OperatorErrorKind;
use cairnlog_kafka::operator::groups::{
    DeleteGroup, DescribeGroup, GroupChange, GroupList, GroupReport, ListGroups, ListMembers,
    PreviewDeleteGroup, SeekGroup,
};
use cairnlog_kafka::{partition_of_stream, topic_of_stream};
use serde_json::json;

use super::operator::{ask, try_ask};
use super::similar::closest;
use crate::args::{Cluster, Format, GroupCommand, Servers};
use crate::exit::Failure;
use crate::output::human::{or_dash, time};
use crate::output::{print_as, print_message, table};

const NOTHING_CHANGED: &str = "nothing was changed, because of --dry-run";
/// The refusal for a running group names this many members.
const NAMED_MEMBERS_MAX: usize = 5;

pub(crate) fn run(command: &GroupCommand) -> Result<(), Failure> {
    match command {
        GroupCommand::List { servers } => {
            let list = ask(&servers.cluster, &ListGroups {})?;
            print_as(servers.format, &format_list(&list), &json!(list))?;
            report_gaps(list.omitted, list.unknown_members.as_deref());
        }
        GroupCommand::Describe { group, servers } => {
            let report = ask(&servers.cluster, &DescribeGroup { group: group.clone() })?;
            print_as(servers.format, &format_report(&report), &json!(report))?;
            report_gaps(report.omitted, report.unknown_members.as_deref());
        }
        GroupCommand::Seek { selected, to, dry_run, servers } => {
            let request = SeekGroup {
                group: selected.group.clone(),
                to: *to,
                topics: selected.topics.clone(),
                streams: selected.streams.clone(),
                offsets: BTreeMap::new(),
                is_dry_run: *dry_run,
            };
            seek(&request, servers)?;
        }
        GroupCommand::Delete { selected, dry_run, servers } => {
            let request = DeleteGroup {
                group: selected.group.clone(),
                topics: selected.topics.clone(),
                streams: selected.streams.clone(),
            };
            if *dry_run {
                preview_delete(request, servers)?;
            } else {
                delete(&request, servers)?;
            }
        }
    }
    Ok(())
}

fn seek(request: &SeekGroup, servers: &Servers) -> Result<(), Failure> {
    let SeekGroup { group, topics, streams, is_dry_run, .. } = request;
    // Without a topic or a stream, the server refuses an unknown group.
    let may_create = !topics.is_empty() || !streams.is_empty();
    let is_new = may_create && is_missing(&servers.cluster, group)?;
    let change = ask(&servers.cluster, request)?;
    print_change(&change, servers.format)?;
    check_refusal(&change)?;

    if is_new {
        let verb = if *is_dry_run { "would create" } else { "created" };
        print_message(format_args!("{verb} the new group {group:?}"));
        if let Some(other) = similar_group(&servers.cluster, group) {
            print_message(format_args!(
                "warning: the group {other:?} already exists, and was not moved: did you mean \
                 that one?"
            ));
        }
    }
    if *is_dry_run {
        print_message(NOTHING_CHANGED);
    }
    Ok(())
}

fn is_missing(cluster: &Cluster, group: &str) -> Result<bool, Failure> {
    let described = try_ask(cluster, &DescribeGroup { group: group.to_owned() })?;
    Ok(described.is_err_and(|error| error.kind == OperatorErrorKind::Missing))
}

/// The name of a group that the user may have meant. `None` also if the groups cannot be listed:
/// this is only a hint, and the command has already succeeded.
fn similar_group(cluster: &Cluster, group: &str) -> Option<String> {
    let list = ask(cluster, &ListGroups {}).ok()?;
    closest(group, list.groups.into_iter().map(|row| row.name))
}

fn delete(request: &DeleteGroup, servers: &Servers) -> Result<(), Failure> {
    let change = ask(&servers.cluster, request)?;
    print_change(&change, servers.format)?;
    print_message(format_args!("deleted {}", describe_deletion(&request.group, &change)));
    Ok(())
}

fn preview_delete(request: DeleteGroup, servers: &Servers) -> Result<(), Failure> {
    let group = request.group.clone();
    let change = ask(&servers.cluster, &PreviewDeleteGroup(request))?;
    print_change(&change, servers.format)?;
    check_refusal(&change)?;
    print_message(format_args!("would delete {}", describe_deletion(&group, &change)));
    print_message(NOTHING_CHANGED);
    Ok(())
}

fn describe_deletion(group: &str, change: &GroupChange) -> String {
    let count = change.offsets.len().saturating_add(change.omitted);
    let noun = if count == 1 { "offset" } else { "offsets" };
    format!("{count} {noun} of the group {group:?}, and no records")
}

/// Fails if the server reports, in a dry run, that it would refuse the real change.
fn check_refusal(change: &GroupChange) -> Result<(), Failure> {
    change.refusal.clone().map_or(Ok(()), |reason| Err(Failure::no(reason)))
}

/// Fails if Kafka clients would overwrite the offset that a command is going to change.
pub(super) fn check_not_running(
    cluster: &Cluster,
    stream: &str,
    group: &str,
) -> Result<(), Failure> {
    if topic_of_stream(partition_of_stream(stream).0).is_none() {
        return Ok(());
    }
    // A server that is older, or is embedded in a program, does not know this request. If no
    // server responds, the change fails too.
    let Ok(response) = try_ask(cluster, &ListMembers { group: group.to_owned() }) else {
        return Ok(());
    };
    let members = match response {
        Ok(members) => members,
        Err(error) if error.kind == OperatorErrorKind::Invalid => return Ok(()),
        // A token that may append to the stream may also move its consumers.
        Err(error) if error.kind == OperatorErrorKind::Denied => {
            print_message(format_args!(
                "warning: cannot tell whether the group is running: {error}"
            ));
            return Ok(());
        }
        Err(error) => {
            let note = format!("nothing was changed, because the group {group:?} may be running");
            return Err(Failure::from(error).with_note(&note));
        }
    };
    if members.is_empty() {
        return Ok(());
    }
    let named = members.iter().take(NAMED_MEMBERS_MAX);
    let named: Vec<String> =
        named.map(|member| format!("{:?} at {}", member.client_id, member.host)).collect();
    Err(Failure::no(format!(
        "the group {group:?} is running, and would overwrite the change. Stop its members first: {}",
        named.join(", ")
    )))
}

fn format_list(list: &GroupList) -> String {
    let heads = ["group", "state", "members", "streams", "lag", "last commit"];
    let mut rows = vec![heads.map(str::to_owned)];
    for group in &list.groups {
        rows.push([
            group.name.clone(),
            group.state.clone(),
            group.members.to_string(),
            group.streams.to_string(),
            group.lag.to_string(),
            or_dash(group.commit_ms.map(time)),
        ]);
    }
    table(&rows)
}

fn format_report(report: &GroupReport) -> String {
    let mut tables = vec![table(&[
        ["group", "state", "members", "lag"].map(str::to_owned),
        [
            report.name.clone(),
            report.state.clone(),
            report.members.len().to_string(),
            report.lag.to_string(),
        ],
    ])];

    if !report.members.is_empty() {
        let heads = ["member", "instance", "client id", "host", "streams"];
        let mut rows = vec![heads.map(str::to_owned)];
        for member in &report.members {
            rows.push([
                member.id.clone(),
                or_dash(member.instance_id.as_ref()),
                dash_if_empty(&member.client_id),
                dash_if_empty(&member.host),
                member.streams.len().to_string(),
            ]);
        }
        tables.push(table(&rows));
    }

    let heads =
        ["stream", "topic", "partition", "start", "offset", "end", "lag", "last commit", "member"];
    let mut rows = vec![heads.map(str::to_owned)];
    for offset in &report.offsets {
        rows.push([
            offset.stream.clone(),
            or_dash(offset.topic.as_ref()),
            or_dash(offset.partition),
            offset.start.to_string(),
            or_dash(offset.offset),
            offset.end.to_string(),
            offset.lag.to_string(),
            or_dash(offset.commit_ms.map(time)),
            or_dash(offset.member.as_ref()),
        ]);
    }
    tables.push(table(&rows));
    tables.join("\n")
}

fn dash_if_empty(text: &str) -> String {
    or_dash((!text.is_empty()).then_some(text))
}

fn print_change(change: &GroupChange, format: Format) -> Result<(), Failure> {
    let heads = ["stream", "topic", "partition", "old offset", "new offset"];
    let mut rows = vec![heads.map(str::to_owned)];
    for offset in &change.offsets {
        rows.push([
            offset.stream.clone(),
            or_dash(offset.topic.as_ref()),
            or_dash(offset.partition),
            or_dash(offset.before),
            or_dash(offset.after),
        ]);
    }
    print_as(format, &table(&rows), &json!(change))?;
    report_gaps(change.omitted, None);
    Ok(())
}

/// Tells the user what a result lacks: `omitted` rows, and the members if there is a reason why
/// they are unknown.
fn report_gaps(omitted: usize, unknown_members: Option<&str>) {
    if omitted > 0 {
        print_message(format_args!("{omitted} more rows are not shown"));
    }
    if let Some(reason) = unknown_members {
        print_message(format_args!("warning: {reason}"));
    }
}
