//! [`ConsumedStreams`]: lists the streams in which consumers have a position, in all logs, one page
//! at a time.
//!
//! Bounds: one page of descriptions, about 2 MiB.

use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::logs::log_numbers_for_prefix;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::StreamInfo;
use cairnlog_engine::streams::server::ConsumerFilter;

use super::NodeStreams;
use super::route::{Need, local_log, with_time_limit};

/// The streams in one page, if the page has to come from the leader's list of all streams.
const LISTED_PER_STEP: usize = 1000;

/// The pages of [`NodeStreams::consumed_streams`].
#[derive(Debug)]
pub struct ConsumedStreams {
    streams: NodeStreams,
    /// The logs that remain, each with its read index: an LSN after all records that were
    /// acknowledged when the listing began. The last log is being read.
    logs: Vec<(u32, Lsn)>,
    next: NextPage,
}

/// Where the next page of a log begins.
#[derive(Clone, Debug)]
enum NextPage {
    First,
    /// At this id, in the replica of this node.
    AtId(Lsn),
    /// After this name, in the list of all streams.
    AfterName(String),
}

impl NodeStreams {
    /// Begins to describe the streams that have a selected consumer, with only these consumers and
    /// in no particular order. The pages have all commits that were acknowledged before the call.
    ///
    /// # Errors
    /// As for [`list`](Self::list).
    pub async fn consumed_streams(
        &self,
        consumers: ConsumerFilter,
    ) -> Result<ConsumedStreams, ClientError> {
        let read_index = self.read_index("").await?;
        let numbers = log_numbers_for_prefix(read_index.logs(), "");
        let logs = numbers.into_iter().map(|number| (number, read_index.lsn_of(number))).collect();
        Ok(ConsumedStreams { streams: self.with_consumers(consumers), logs, next: NextPage::First })
    }
}

impl ConsumedStreams {
    /// The next page, which may be empty. `None` after the last one.
    ///
    /// # Errors
    /// A log is closed, or has no leader before the deadline.
    pub async fn next_page(&mut self) -> Result<Option<Vec<StreamInfo>>, ClientError> {
        let Some(&(number, read_index)) = self.logs.last() else { return Ok(None) };
        let (mut page, next) = with_time_limit(self.read(number, read_index)).await?;
        if next.is_none() {
            self.logs.pop();
        }
        self.next = next.unwrap_or(NextPage::First);

        for info in &mut page {
            info.log = number;
            // A page from the leader has all consumers of a stream, so apply the filter here.
            if let ConsumerFilter::Named(name) = &self.streams.consumers {
                info.consumers.retain(|consumer| *consumer.name == **name);
            }
        }
        page.retain(|info| !info.consumers.is_empty());
        Ok(Some(page))
    }

    /// Reads the next page of log `number`: from this node's replica if that has reached
    /// `read_index`, and otherwise from the leader. Also returns where the following page begins,
    /// or `None` at the end of the log.
    async fn read(
        &self,
        number: u32,
        read_index: Lsn,
    ) -> Result<(Vec<StreamInfo>, Option<NextPage>), ClientError> {
        let log = self.streams.log(number)?;
        let node = log.node()?;
        let first_id = match &self.next {
            NextPage::First => Some(Lsn::NONE),
            NextPage::AtId(id) => Some(*id),
            NextPage::AfterName(_) => None,
        };
        if let Some(first_id) = first_id
            && let Some(replica) = local_log(&node, Need::RecordsBefore(read_index))
        {
            let consumers = self.streams.consumers.clone();
            let viewed =
                replica.committed_view(move |streams| streams.consumed_page(&consumers, first_id));
            if let Some((page, next_id)) = viewed.await? {
                return Ok((page, next_id.map(NextPage::AtId)));
            }
        }

        // The protocol between nodes has only the list of all streams.
        let after = match self.next.clone() {
            NextPage::First => None,
            NextPage::AfterName(name) => Some(name),
            NextPage::AtId(_) => {
                return Err(ClientError::retryable("the leader has changed during the listing"));
            }
        };
        let consumers = &self.streams.consumers;
        let page = log.list_page(read_index, "", after, LISTED_PER_STEP, consumers).await?;
        let has_more = page.is_partial || page.streams.len() == LISTED_PER_STEP;
        let last = page.streams.last().filter(|_| has_more);
        let next = last.map(|info| NextPage::AfterName(info.name.clone()));
        Ok((page.streams, next))
    }
}
