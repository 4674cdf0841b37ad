//! `restore --stream`: copies streams of a backup to servers, under new names.
//!
//! The records keep their keys, headers and clients' timestamps, and get new LSNs, arrival times
//! and stream times. A copy is numbered from 0, without gaps. Settings and options are copied, but
//! not consumer positions, commands, the fencing token, or the streams below `__cairnlog/`.

use cairnlog_backup::Replayed;
use cairnlog_engine::Lsn;
use cairnlog_replication::{
    AppendOptions, Client, ClientError, NewRecord, OptionsChange, StreamAppend, StreamError,
    StreamInfo,
};
use serde_json::json;

use super::confirming::{ask_nodes, check_space};
use super::records::{change_to, copy_in_batches, send, settings_for_copy, without_keys};
use super::search::{Search, SearchedLog};
use super::selection::Selected;
use super::space_watch::SpaceWatch;
use super::spool::{Spool, SpoolReader, SpooledRecord};
use crate::args::{Cluster, Format, RestoreArgs};
use crate::commands::backup::{LogReport, combine_reports, local_time};
use crate::commands::{connecting, facts};
use crate::exit::Failure;
use crate::output::print_message;

pub(super) fn copy(
    streams: &[Selected],
    spool: &mut Spool,
    args: &RestoreArgs,
    cluster: &Cluster,
) -> Result<(), Failure> {
    let nodes = ask_nodes(cluster, spool)?;
    let records = connecting::run(async {
        let client = connecting::connect(cluster).await?;
        let mut watch = check_space(&client, nodes, streams, spool).await?;
        let mut records = 0;
        for (copied, stream) in streams.iter().enumerate() {
            let reader = spool.read(stream.index);
            match copy_one(&client, &mut watch, reader, &stream.info, &stream.new_name).await {
                Ok(count) => records += count,
                Err(failure) if copied == 0 => return Err(failure),
                Err(failure) => {
                    let note = format!("{copied} other streams were copied before this error");
                    return Err(failure.with_note(&note));
                }
            }
        }
        client.close().await;
        Ok(records)
    })?;
    spool.clear_progress();

    facts::print(&json!({ "streams": streams.len(), "records": records }), args.directory.format)?;
    print_left_out(streams);
    Ok(())
}

/// In JSON, a copy without offsets first describes the logs that it reads, with the fields of a
/// restore of these logs.
pub(super) fn print_source_report(search: &Search<'_>, args: &RestoreArgs) -> Result<(), Failure> {
    if args.keeps_offsets() || args.directory.format == Format::Text {
        return Ok(());
    }
    let mut reports = Vec::new();
    for SearchedLog { backup, replayed: Replayed { history, damaged, .. } } in &search.logs {
        let first_lsn = backup.manifest().spans.first().map(|span| span.start_place().lsn);
        let last_ms = history.time_ms();
        let mut lost = Vec::new();
        for (lsns, _) in damaged {
            lost.push(json!({"from_lsn": lsns.start.get(), "to_lsn": lsns.end.get()}));
        }
        let fields = json!({
            "first_lsn": first_lsn.unwrap_or(Lsn::FIRST).get(),
            "end_lsn": history.end_lsn().get(),
            "last_record": local_time(last_ms),
            "last_record_ms": (last_ms > 0).then_some(last_ms),
            "lost": lost,
        });
        reports.push(LogReport { log: backup.log, fields });
    }
    let mut report = combine_reports(reports);
    report["directory"] = json!(args.directory.path.as_ref().map(|path| path.to_string_lossy()));
    facts::print(&report, args.directory.format)
}

/// A copy without offsets has a report even if no stream was found.
pub(super) fn print_empty_report(args: &RestoreArgs) -> Result<(), Failure> {
    if args.keeps_offsets() {
        return Ok(());
    }
    facts::print(&json!({ "streams": 0, "records": 0 }), args.directory.format)
}

fn print_left_out(streams: &[Selected]) {
    let mut infos = streams.iter().map(|stream| &stream.info);
    let consumers: usize = infos.clone().map(|info| info.consumers.len()).sum();
    let example = match infos.find(|info| info.sequences.start > 0) {
        Some(info) => format!(" ({:?} began at {})", info.name, info.sequences.start),
        None => String::new(),
    };
    print_message(format_args!(
        "a copy has new times of arrival, and begins at offset 0{example}. The offsets of \
         consumers and groups ({consumers} here) and command records are left out, and holes are \
         closed. Use --keep-offsets to keep all offsets"
    ));
}

/// Copies one stream to a new stream `name`, and returns the number of its records.
async fn copy_one(
    client: &Client,
    watch: &mut SpaceWatch<'_>,
    reader: SpoolReader<'_>,
    info: &StreamInfo,
    name: &str,
) -> Result<u64, Failure> {
    client.create_stream(name, settings_for_copy(info)).await.map_err(|error| match &error {
        ClientError::Stream(StreamError::Exists(_)) => {
            let from = &info.name;
            let text = format!(
                "cannot copy {from:?}: the destination stream {name:?} already exists; choose \
                 another name with --as"
            );
            Failure::no(text)
        }
        _ => Failure::from(error),
    })?;
    let mut copy = NewStream { client, name, records: 0 };
    let Err(failure) = copy.fill(reader, watch, info).await else { return Ok(copy.records) };
    // Delete the incomplete copy: it could be mistaken for the full stream, and would block a
    // rerun. The delete is conditional, in case another client has appended in the meantime.
    let delete = StreamAppend::to(name).expecting(copy.records).deleting();
    let cleanup_note = match client.append_to_streams(&[delete], AppendOptions::default()).await {
        Ok(_) => format!("the stream {:?} was not copied", info.name),
        Err(_) => format!(
            "the destination stream {name:?} is incomplete: delete it before you run the command \
             again"
        ),
    };
    Err(failure.with_note(&cleanup_note))
}

/// The destination stream, which receives the records of a restored stream.
struct NewStream<'a> {
    client: &'a Client,
    name: &'a str,
    /// Number of records that the servers have acknowledged.
    records: u64,
}

impl NewStream<'_> {
    async fn fill(
        &mut self,
        reader: SpoolReader<'_>,
        watch: &mut SpaceWatch<'_>,
        info: &StreamInfo,
    ) -> Result<(), Failure> {
        // Turn compaction by key on and off again, so that a refusal comes before any record is
        // copied.
        if let Some(keys) = info.options.keys {
            let change = OptionsChange::default().keys(keys);
            self.send(StreamAppend::to(self.name).configuring(change)).await?;
            self.send(without_keys(StreamAppend::to(self.name))).await?;
        }
        // The stream times of the copies depend on this option, so it is set first.
        if info.options.uncapped {
            let change = OptionsChange::default().uncapped(true);
            self.send(StreamAppend::to(self.name).configuring(change)).await?;
        }
        copy_in_batches(reader, watch, async |batch| self.append(batch).await).await?;
        // The other options are set last. The records may be older than the timestamp mode, which
        // would then refuse them, or drop their timestamps.
        if !info.options.is_default() {
            self.send(StreamAppend::to(self.name).configuring(change_to(&info.options))).await?;
        }
        if info.is_closed {
            self.send(StreamAppend::to(self.name).closing()).await?;
        }
        Ok(())
    }

    async fn send(&self, append: StreamAppend<'_>) -> Result<(), ClientError> {
        send(self.client, &[append]).await
    }

    /// Appends the records that are not commands.
    async fn append(&mut self, batch: &[SpooledRecord]) -> Result<(), ClientError> {
        let copies =
            batch.iter().filter_map(|record| NewRecord::copy_of(record.envelope(), &record.body));
        let append = copies.fold(StreamAppend::to(self.name), StreamAppend::whole);
        let count = append.record_bytes().len() as u64;
        if count > 0 {
            self.send(append).await?;
            self.records += count;
        }
        Ok(())
    }
}
