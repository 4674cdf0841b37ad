//! Lists and describes groups. A client sees the offsets in the streams that it may read, and the
//! members of the groups that it may use.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::identity;

use cairnlog_replication::{Claim, ConsumerInfo, StreamInfo};
use cairnlog_server::frontend::{ConsumerFilter, Permission, StreamUse, open_claims};

use super::ROWS_MAX;
use super::messages::{
    DescribeGroup, GroupList, GroupMember, GroupOffset, GroupReport, GroupRow, ListMembers,
};
use crate::broker::Client;
use crate::coordinator::{Coordinator, GroupDescription};
use crate::groups::{Committed, GroupStreams, Groups, is_listed, topic_partition};
use crate::names::{partition_of_stream, stream_of};
use crate::operator::{OperatorError, OperatorErrorKind};
use crate::refusal::Refusal;
use crate::topics::summarize_with_consumers;
use crate::wire::{ErrorCode, decode_assignment};

/// A list adds up the lag of this many groups. Each offset of a further group counts as omitted.
const COUNTED_GROUPS_MAX: usize = 100_000;
/// At most this many streams with lag are asked for their claims, because each takes a request.
const CLAIM_REQUESTS_MAX: usize = 200;
/// The offset with which kafkajs asks to continue at the end.
const LATEST: i64 = -1;

pub(in crate::operator) async fn list(
    groups: &Groups,
    client: &Client,
) -> Result<GroupList, OperatorError> {
    let mut list = GroupList::default();
    let mut rows: BTreeMap<String, GroupRow> = BTreeMap::new();
    let mut claims = Claims::default();
    let mut pages = client.streams().consumed_streams(ConsumerFilter::All).await?;
    while let Some(mut page) = pages.next_page().await? {
        page.retain(|info| client.may(Permission::Read, &info.name));
        for info in &page {
            for position in &info.consumers {
                if rows.len() >= COUNTED_GROUPS_MAX && !rows.contains_key(&position.name) {
                    list.omitted += 1;
                    continue;
                }
                let row = rows.entry(position.name.clone()).or_default();
                row.streams += 1;
                row.lag += lag_of(info, Some(position));
                row.commit_ms = row.commit_ms.max(Some(position.time_ms));
            }
            claims.add_those_in(client, info).await;
        }
    }
    for claim in claims.found {
        rows.entry(claim.consumer).or_default().members += 1;
    }

    let live = groups.inspect(describe_all).await;
    list.unknown_members = live.as_ref().err().map(|refusal| refusal.text.clone());
    for (name, row) in &mut rows {
        row.state = state_without_clients(row.members, live.is_ok() && client.may_use_group(name));
    }
    for (name, group) in live.ok().flatten().unwrap_or_default() {
        if client.may_use_group(&name) {
            let members = members_of(client, &group);
            let unread = assigned_without_offset(client, &name, &members).await?;
            let row = rows.entry(name).or_default();
            row.state = group.state.to_owned();
            row.members += members.len();
            row.streams += unread.len();
            row.lag += unread.iter().map(|info| lag_of(info, None)).sum::<u64>();
        }
    }

    list.groups = rows.into_iter().map(|(name, row)| GroupRow { name, ..row }).collect();
    list.omitted += keep_greatest(&mut list.groups, |row| row.lag);
    Ok(list)
}

pub(in crate::operator) async fn describe(
    groups: &Groups,
    client: &Client,
    request: DescribeGroup,
) -> Result<GroupReport, OperatorError> {
    let name = request.group.as_str();
    let mut report = GroupReport { name: name.to_owned(), ..GroupReport::default() };
    let mut live = None;
    if client.may_use_group(name) {
        match groups.inspect(|coordinator| coordinator.describe(name)).await {
            Ok(found) => live = found.flatten(),
            Err(refusal) => report.unknown_members = Some(refusal.text),
        }
    } else {
        report.unknown_members = Some("the token has no permission for the group".to_owned());
    }
    if let Some(group) = &live {
        report.members = members_of(client, group);
    }

    let mut claims = Claims::default();
    let mut unread = assigned_without_offset(client, name, &report.members).await?;
    let mut pages = GroupStreams::find(client, name).await?;
    while let Some(page) = pages.next_page().await? {
        add_offsets(&mut report, &page);
        for info in &page {
            // The first commit may have come in between.
            unread.retain(|other| other.name != info.name);
            claims.add_those_in(client, info).await;
        }
    }
    add_offsets(&mut report, &unread);
    if live.is_none() && report.offsets.is_empty() {
        return Err(no_such_group(name));
    }

    for claim in claims.found.into_iter().filter(|claim| claim.consumer == name) {
        let id = format!("worker at {}..{}, attempt {}", claim.first, claim.to, claim.attempt);
        report.members.push(GroupMember { id, streams: vec![claim.stream], ..Default::default() });
    }
    report.state = match live {
        Some(group) => group.state.to_owned(),
        None => state_without_clients(report.members.len(), report.unknown_members.is_none()),
    };
    let mut owners = BTreeMap::new();
    for member in &report.members {
        owners.extend(member.streams.iter().map(|stream| (stream.clone(), member.id.clone())));
    }
    for offset in &mut report.offsets {
        offset.member = owners.remove(&offset.stream);
    }
    let offsets = &mut report.offsets;
    offsets.sort_by(|a, b| partition_of_stream(&a.stream).cmp(&partition_of_stream(&b.stream)));
    Ok(report)
}

pub(in crate::operator) async fn members(
    groups: &Groups,
    client: &Client,
    request: ListMembers,
) -> Result<Vec<GroupMember>, OperatorError> {
    client.check_group(&request.group)?;
    let live = groups.inspect(|coordinator| coordinator.describe(&request.group)).await?;
    Ok(live.flatten().map(|group| members_of(client, &group)).unwrap_or_default())
}

/// The running groups that have one of `streams` assigned, as far as the client may see them.
pub(in crate::operator) async fn groups_assigned_to(
    groups: &Groups,
    client: &Client,
    streams: &BTreeSet<&str>,
) -> Result<Vec<String>, Refusal> {
    let mut names = Vec::new();
    for (name, group) in groups.inspect(describe_all).await?.unwrap_or_default() {
        let mut assigned = members_of(client, &group).into_iter().flat_map(|one| one.streams);
        if client.may_use_group(&name) && assigned.any(|name| streams.contains(name.as_str())) {
            names.push(name);
        }
    }
    Ok(names)
}

pub(super) fn no_such_group(name: &str) -> OperatorError {
    let text = format!("the group {name:?} has no offsets: `cairnlog group list` shows the groups");
    OperatorError::new(OperatorErrorKind::Missing, text)
}

/// Describes those of the streams that exist, with `group` as the only possible consumer.
pub(super) async fn look_up(
    client: &Client,
    group: &str,
    streams: Vec<String>,
) -> Result<Vec<StreamInfo>, Refusal> {
    let names: Vec<_> = streams.into_iter().map(Ok).collect();
    let filter = ConsumerFilter::Named(group.into());
    let mut existing = Vec::new();
    for found in summarize_with_consumers(client, &names, StreamUse::Look, filter, identity).await {
        match found {
            Ok(mut info) => {
                info.consumers.retain(|consumer| consumer.name == group);
                existing.push(info);
            }
            Err(refusal) if refusal.code == ErrorCode::UNKNOWN_TOPIC_OR_PARTITION => {}
            Err(refusal) => return Err(refusal),
        }
    }
    Ok(existing)
}

/// Collects the claims of workers: the ranges of records that they have taken from a work queue.
#[derive(Default)]
struct Claims {
    found: Vec<Claim>,
    requests: usize,
}

impl Claims {
    async fn add_those_in(&mut self, client: &Client, info: &StreamInfo) {
        let has_lag = info.consumers.iter().any(|consumer| consumer.lag > 0);
        if !has_lag || self.requests == CLAIM_REQUESTS_MAX {
            return;
        }
        self.requests += 1;
        match open_claims(client.streams(), info).await {
            Ok(claims) => self.found.extend(claims.into_iter().map(|open| open.claim)),
            // The offsets are useful without claims, and each further request would wait again.
            Err(_) => self.requests = CLAIM_REQUESTS_MAX,
        }
    }
}

fn describe_all(coordinator: &Coordinator) -> Vec<(String, GroupDescription)> {
    let names = coordinator.list().into_iter().map(|summary| summary.name);
    names.filter_map(|name| coordinator.describe(&name).map(|group| (name, group))).collect()
}

/// The state to show for a group in which no Kafka client is known.
fn state_without_clients(claims: usize, knows_members: bool) -> String {
    let state = match claims {
        0 if knows_members => "Empty",
        0 => "Unknown",
        _ => "Working",
    };
    state.to_owned()
}

/// The members, with at most [`ROWS_MAX`] assigned streams together.
pub(super) fn members_of(client: &Client, group: &GroupDescription) -> Vec<GroupMember> {
    let mut remaining = ROWS_MAX;
    let mut members = Vec::new();
    for member in &group.members {
        let mut streams = Vec::new();
        for assigned in decode_assignment(&group.protocol_type, &member.assignment) {
            let indices = assigned.partitions.iter();
            streams.extend(indices.filter_map(|index| stream_of(&assigned.topic, *index).ok()));
        }
        streams.retain(|stream: &String| client.may(Permission::Read, stream));
        streams.truncate(remaining);
        streams.shrink_to_fit();
        remaining -= streams.len();
        members.push(GroupMember {
            id: member.member_id.clone(),
            instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            host: member.client_host.trim_start_matches('/').to_owned(),
            streams,
        });
    }
    members
}

/// The streams that are assigned to the members, but in which the group has never committed. A
/// group that is stuck at its first record has only such streams.
async fn assigned_without_offset(
    client: &Client,
    group: &str,
    members: &[GroupMember],
) -> Result<Vec<StreamInfo>, Refusal> {
    let assigned: BTreeSet<String> = members.iter().flat_map(|one| one.streams.clone()).collect();
    let mut found = look_up(client, group, Vec::from_iter(assigned)).await?;
    found.retain(|info| info.consumers.is_empty());
    Ok(found)
}

fn add_offsets(report: &mut GroupReport, streams: &[StreamInfo]) {
    for info in streams {
        let position = info.consumers.first();
        let (topic, partition) = topic_partition(&info.name).filter(|_| is_listed(info)).unzip();
        let lag = lag_of(info, position);
        report.lag += lag;
        report.offsets.push(GroupOffset {
            stream: info.name.clone(),
            topic,
            partition,
            offset: position.map(|position| Committed::of(position).offset),
            start: info.sequences.start,
            end: info.sequences.end,
            lag,
            commit_ms: position.map(|position| position.time_ms),
            member: None,
        });
    }
    report.omitted += keep_greatest(&mut report.offsets, |offset| offset.lag);
}

/// The records that a group with this position has not processed. All, if it has none.
fn lag_of(info: &StreamInfo, position: Option<&ConsumerInfo>) -> u64 {
    let next = match position.map(|position| Committed::of(position).offset) {
        Some(LATEST) => info.sequences.end,
        Some(..0) => 0,
        // The position is past the markers that follow the offset.
        Some(offset) => offset.unsigned_abs().max(position.map_or(0, |position| position.next)),
        None => 0,
    };
    info.sequences.end.saturating_sub(next.max(info.sequences.start))
}

/// Sorts by descending lag, and keeps [`ROWS_MAX`] rows. Returns the number of the others.
fn keep_greatest<T>(rows: &mut Vec<T>, lag: impl Fn(&T) -> u64) -> usize {
    rows.sort_by_key(|row| Reverse(lag(row)));
    let omitted = rows.len().saturating_sub(ROWS_MAX);
    rows.truncate(ROWS_MAX);
    omitted
}
