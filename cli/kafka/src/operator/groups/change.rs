//! Moves and deletes the offsets of a group. A change that has failed halfway can be repeated.

use std::collections::BTreeSet;

use cairnlog_replication::StreamInfo;
use cairnlog_server::frontend::{Permission, StreamUse};

use super::ROWS_MAX;
use super::messages::{
    DeleteGroup, GroupChange, OffsetChange, PreviewDeleteGroup, SeekGroup, SeekTarget,
};
use super::report::{look_up, members_of, no_such_group};
use crate::broker::Client;
use crate::groups::{
    Committed, GroupStreams, Groups, Subscriptions, is_listed, move_consumer, topic_partition,
};
use crate::names::{partition_of_stream, signed, topic_stream};
use crate::offsets;
use crate::operator::OperatorError;
use crate::operator::OperatorErrorKind::{Conflict, Invalid, Missing};
use crate::refusal::Refusal;
use crate::topics::Topic;

/// A refusal names this many members.
const NAMED_MEMBERS_MAX: usize = 20;
/// This many named streams are described at a time.
const PAGE_STREAMS: usize = 1000;

/// Streams, each with the new offset of a group, or with `None` to delete the offset.
type Moves = Vec<(StreamInfo, Option<u64>)>;

/// Moves the group's offsets in the selected streams, or only reports the moves in a dry run.
pub(in crate::operator) async fn seek(
    groups: &Groups,
    client: &Client,
    request: SeekGroup,
) -> Result<GroupChange, OperatorError> {
    let group = request.group.as_str();
    client.check_group(group)?;
    // The lock makes a member that joins meanwhile read its offsets only after the change.
    let _guard = if request.is_dry_run { None } else { groups.hold_offsets(group).await };
    let refusal = refusal_by_members(groups, client, group, None).await?;
    if !request.is_dry_run
        && let Some(text) = refusal
    {
        return Err(OperatorError::new(Conflict, text));
    }
    if let SeekTarget::Offset(offset) = request.to {
        let selection = Selection::of(client, group, &request.topics, &request.streams).await?;
        check_offset(selection, offset).await?;
    }

    let mut change = GroupChange { refusal, ..GroupChange::default() };
    let mut selection = Selection::of(client, group, &request.topics, &request.streams).await?;
    while let Some(page) = selection.next_page().await? {
        let mut moves = Vec::new();
        for info in page {
            let shown = request.offsets.get(&info.name).copied().map(SeekTarget::Offset);
            let next = offset_at(client, &info, shown.unwrap_or(request.to)).await?;
            moves.push((info, Some(next)));
        }
        if !request.is_dry_run {
            move_consumer(client, group, &moves).await?;
        }
        add_moves(&mut change, moves);
    }
    finish(change).ok_or_else(|| no_such_group(group))
}

pub(in crate::operator) async fn delete(
    groups: &Groups,
    client: &Client,
    request: DeleteGroup,
) -> Result<GroupChange, OperatorError> {
    let group = request.group.as_str();
    client.check_group(group)?;
    let _guard = groups.hold_offsets(group).await;
    let mut selection = Selection::of(client, group, &request.topics, &request.streams).await?;
    if let Some(text) = refusal_by_members(groups, client, group, selection.named()).await? {
        return Err(OperatorError::new(Conflict, text));
    }
    let mut change = GroupChange::default();
    while let Some(moves) = selection.next_deletions().await? {
        move_consumer(client, group, &moves).await?;
        add_moves(&mut change, moves);
    }
    finish(change).ok_or_else(|| nothing_to_delete(group))
}

pub(in crate::operator) async fn preview_delete(
    groups: &Groups,
    client: &Client,
    PreviewDeleteGroup(request): PreviewDeleteGroup,
) -> Result<GroupChange, OperatorError> {
    let group = request.group.as_str();
    client.check_group(group)?;
    let mut selection = Selection::of(client, group, &request.topics, &request.streams).await?;
    let refusal = refusal_by_members(groups, client, group, selection.named()).await?;
    let mut change = GroupChange { refusal, ..GroupChange::default() };
    while let Some(moves) = selection.next_deletions().await? {
        add_moves(&mut change, moves);
    }
    finish(change).ok_or_else(|| nothing_to_delete(group))
}

fn nothing_to_delete(group: &str) -> OperatorError {
    OperatorError::new(Missing, format!("the group {group:?} has no offset to delete"))
}

/// Why the members of the group rule out a change, if they do. While it has members, the only
/// allowed change deletes the offsets of streams that the request names (`deleted`), and that are
/// not among the [`Subscriptions`].
async fn refusal_by_members(
    groups: &Groups,
    client: &Client,
    group: &str,
    deleted: Option<&BTreeSet<String>>,
) -> Result<Option<String>, Refusal> {
    let live = groups.inspect(|coordinator| coordinator.describe(group)).await?.flatten();
    let Some(live) = live.filter(|live| !live.members.is_empty()) else { return Ok(None) };
    let reason = match deleted.map(|streams| (streams, Subscriptions::of(&live))) {
        None => "would overwrite the change".to_owned(),
        Some((_, None)) => "is rebalancing or has members that are not consumers".to_owned(),
        Some((streams, Some(subscribed))) => {
            match streams.iter().find_map(|stream| subscribed.topic_with(stream)) {
                Some(topic) => format!("is subscribed to the topic {topic:?}"),
                None => return Ok(None),
            }
        }
    };

    let running = members_of(client, &live);
    let named = running.iter().take(NAMED_MEMBERS_MAX);
    let named: Vec<String> =
        named.map(|one| format!("{:?} at {} ({})", one.client_id, one.host, one.id)).collect();
    let more = if running.len() > named.len() { ", and others" } else { "" };
    Ok(Some(format!(
        "the group {group:?} is running, and {reason}. Stop its members first: {}{more}",
        named.join(", ")
    )))
}

/// The streams that a change covers.
struct Selection<'a> {
    client: &'a Client,
    group: &'a str,
    /// Finds the streams in which the group has offsets, if the request names none.
    search: Option<GroupStreams<'a>>,
    /// The streams that are still to be returned once `search` has ended: those that the request
    /// names, or all partitions of the topics that the search has found.
    names: BTreeSet<String>,
}

impl<'a> Selection<'a> {
    async fn of(
        client: &'a Client,
        group: &'a str,
        topics: &[String],
        streams: &[String],
    ) -> Result<Selection<'a>, OperatorError> {
        let mut selection = Selection { client, group, search: None, names: BTreeSet::new() };
        for topic in topics {
            let first = topic_stream(topic).map_err(|text| OperatorError::new(Invalid, text))?;
            client.check(Permission::Read, &first)?;
            let partitions = selection.partitions(first).await?;
            if partitions.is_empty() {
                return Err(OperatorError::new(Missing, format!("there is no topic {topic:?}")));
            }
            selection.names.extend(partitions);
        }
        for stream in streams {
            client.check_stream(Permission::Read, stream)?;
            selection.names.insert(client.streams().look(stream, StreamUse::Look).await?.name);
        }
        if selection.names.is_empty() {
            selection.search = Some(GroupStreams::find(client, group).await?);
        }
        Ok(selection)
    }

    /// The streams that the request names, before the first page. `None` if it names none.
    fn named(&self) -> Option<&BTreeSet<String>> {
        self.search.is_none().then_some(&self.names)
    }

    /// The moves that delete the offsets in the next page.
    async fn next_deletions(&mut self) -> Result<Option<Moves>, Refusal> {
        let Some(mut page) = self.next_page().await? else { return Ok(None) };
        page.retain(|info| !info.consumers.is_empty());
        Ok(Some(page.into_iter().map(|info| (info, None)).collect()))
    }

    /// The readable streams of the topic whose partition 0 is `first`.
    async fn partitions(&self, first: String) -> Result<Vec<String>, Refusal> {
        let found = look_up(self.client, self.group, vec![first]).await?;
        let mut streams = found.first().map(|info| Topic::of(info).streams()).unwrap_or_default();
        streams.retain(|stream| self.client.may(Permission::Read, stream));
        Ok(streams)
    }

    async fn next_page(&mut self) -> Result<Option<Vec<StreamInfo>>, Refusal> {
        let found = match &mut self.search {
            Some(search) => search.next_page().await?,
            None => None,
        };
        let Some(found) = found else {
            let names: Vec<String> =
                (0..PAGE_STREAMS).map_while(|_| self.names.pop_first()).collect();
            if names.is_empty() {
                return Ok(None);
            }
            return look_up(self.client, self.group, names).await.map(Some);
        };

        // A topic is covered as a whole, also where the group has not committed yet.
        let (partitions, others): (Vec<_>, Vec<_>) = found.into_iter().partition(is_listed);
        for info in partitions {
            let first = partition_of_stream(&info.name).0.to_owned();
            if self.names.insert(info.name) {
                let siblings = self.partitions(first).await?;
                self.names.extend(siblings);
            }
        }
        Ok(Some(others))
    }
}

/// Refuses an offset beyond the end of all streams: a typo would skip every record.
async fn check_offset(mut selection: Selection<'_>, offset: u64) -> Result<(), OperatorError> {
    let mut greatest: Option<u64> = None;
    while let Some(page) = selection.next_page().await? {
        greatest = greatest.max(page.iter().map(|info| info.sequences.end).max());
    }
    let Some(end) = greatest.filter(|end| *end < offset) else { return Ok(()) };
    let text = format!("the offset {offset} is beyond the end: the longest stream ends at {end}");
    Err(OperatorError::new(Conflict, text))
}

async fn offset_at(client: &Client, info: &StreamInfo, to: SeekTarget) -> Result<u64, Refusal> {
    Ok(match to {
        SeekTarget::Start => info.sequences.start,
        SeekTarget::End => info.sequences.end,
        SeekTarget::Offset(offset) => offset.max(info.sequences.start).min(info.sequences.end),
        SeekTarget::TimeMs(time_ms) => {
            let (offset, _) = offsets::find(client, info, signed(time_ms)).await?;
            u64::try_from(offset).unwrap_or(info.sequences.end)
        }
    })
}

fn add_moves(change: &mut GroupChange, moves: Moves) {
    for (info, after) in moves {
        if change.offsets.len() == ROWS_MAX {
            change.omitted += 1;
            continue;
        }
        let before = info.consumers.first().map(|position| Committed::of(position).offset);
        let (topic, partition) = topic_partition(&info.name).filter(|_| is_listed(&info)).unzip();
        change.offsets.push(OffsetChange { stream: info.name, topic, partition, before, after });
    }
}

/// Sorts the change. `None` if it is empty.
fn finish(mut change: GroupChange) -> Option<GroupChange> {
    let offsets = &mut change.offsets;
    offsets.sort_by(|a, b| partition_of_stream(&a.stream).cmp(&partition_of_stream(&b.stream)));
    (!change.offsets.is_empty()).then_some(change)
}
