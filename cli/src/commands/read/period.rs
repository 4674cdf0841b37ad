//! The period of `--since` and `--until`. It selects records by the time of their arrival.
//!
//! That time comes from the clock of a server. If the clock was ahead, a record is dated later than
//! it arrived, and a period may wrongly begin or end at it. The read then fails, and does not print
//! a wrong selection.

use cairnlog_backup::directories;
use cairnlog_client::NotedPeriod;
use cairnlog_datadir::dates_ahead::{DatesAhead, NotedDates};
use cairnlog_datadir::wall_clock::utc;
use cairnlog_replication::Status;
use cairnlog_server::frontend::is_dated_ahead;

use super::format::OutputRecord;
use crate::args::{BY_ARRIVAL, Location, ReadArgs};
use crate::commands::connecting;
use crate::exit::{Context, Failure};
use crate::output::print_message;

/// All times are milliseconds since 1970.
pub(super) struct Period {
    /// 0 without `--since`.
    pub(super) since_ms: u64,
    /// The exclusive end. `u64::MAX` without `--until`.
    pub(super) until_ms: u64,
    wrong_dates: WrongDates,
    /// The date of the last record that was checked.
    previous_ms: Option<u64>,
    /// Whether the user may still be told that the period goes by arrival, not by timestamps.
    may_mention_timestamps: bool,
}

/// The evidence that the date of a record may not be the time of its arrival.
#[derive(Default)]
struct WrongDates {
    /// Whether to doubt dates that are ahead of this machine's clock. False if the server finds no
    /// record ahead of its own clock, which may differ from ours.
    may_be_ahead: bool,
    /// For each log, the periods in which records were seen that were dated ahead of the clock.
    noted: Vec<NotedDates>,
}

impl Period {
    /// Prints how `--since` and `--until` were understood, and checks their order.
    pub(super) fn of(args: &ReadArgs) -> Result<Period, Failure> {
        let mut period = Period {
            since_ms: args.since.map_or(0, |since| since.ms()),
            until_ms: args.until.map_or(u64::MAX, |until| until.ms()),
            wrong_dates: WrongDates::default(),
            previous_ms: None,
            may_mention_timestamps: false,
        };
        let text = match (args.since, args.until) {
            (Some(since), Some(until)) if since > until => {
                return Err(format!("--until {until} is before --since {since}").into());
            }
            (Some(since), Some(until)) => format!("since {since}, until {until}"),
            (Some(since), None) => format!("since {since}"),
            (None, Some(until)) => format!("until {until}"),
            (None, None) => return Ok(period),
        };
        // The other commands for topics go by timestamps.
        let remark = if args.topic.is_some() { BY_ARRIVAL } else { "" };
        print_message(format_args!("reading the records {text}{remark}"));
        period.may_mention_timestamps = remark.is_empty();
        // A backup checks both times before it is read.
        if args.backup_url.is_none() {
            period.wrong_dates = WrongDates::at(&args.location)?;
        }
        Ok(period)
    }

    pub(super) fn contains(&self, time_ms: u64) -> bool {
        (self.since_ms..self.until_ms).contains(&time_ms)
    }

    /// Call this for each record in order. Fails if the period begins or ends at one that is dated
    /// ahead. Tells the user once if a record's own timestamp would select it differently.
    pub(super) fn check(&mut self, record: &OutputRecord<'_>) -> Result<(), Failure> {
        self.check_date(record)?;
        if self.may_mention_timestamps
            && let Some(timestamp) = record.envelope.timestamp()
            && self.contains(timestamp) != self.contains(record.time_ms)
        {
            self.may_mention_timestamps = false;
            print_message(format_args!(
                "the period selects records{BY_ARRIVAL}: LSN {} arrived at {}, and has the \
                 timestamp {}",
                record.lsn,
                utc(record.time_ms),
                utc(timestamp)
            ));
        }
        Ok(())
    }

    /// Fails if this is the first record at or after a bound of the period, and its date is in
    /// doubt.
    fn check_date(&mut self, record: &OutputRecord<'_>) -> Result<(), Failure> {
        let previous_ms = self.previous_ms.replace(record.time_ms);
        let is_first_since = |time_ms: u64| {
            record.time_ms >= time_ms && previous_ms.is_none_or(|previous| previous < time_ms)
        };
        let begins = self.since_ms > 0 && is_first_since(self.since_ms);
        if !begins && !is_first_since(self.until_ms) {
            return Ok(());
        }
        let bound_ms = if begins { self.since_ms } else { self.until_ms };
        // If `--since` is in the future, the user wants the records that are dated ahead.
        if !self.wrong_dates.doubts(bound_ms, record.time_ms) || is_dated_ahead(self.since_ms) {
            return Ok(());
        }
        let offset = record.sequence.map(|offset| format!(" (offset {offset})"));
        Err(Failure::no(format!(
            "cannot tell which records arrived before {}: those from LSN {}{} on are dated {} or \
             later, which was ahead of the clock. Select them with --from and --to instead",
            utc(bound_ms),
            record.lsn,
            offset.unwrap_or_default(),
            utc(record.time_ms)
        )))
    }
}

impl WrongDates {
    fn at(location: &Location) -> Result<WrongDates, Failure> {
        match location {
            Location::Directory(directory) => {
                let mut noted = Vec::new();
                for (_, path) in directories(directory) {
                    noted.push(NotedDates::load(&path).context(path.display())?);
                }
                Ok(WrongDates { may_be_ahead: true, noted })
            }
            Location::Servers(cluster) => connecting::run(async {
                let client = connecting::connect(cluster).await?;
                let status = client.status().await;
                client.close().await;
                Ok(match status {
                    Ok(status) => WrongDates::in_status(&connecting::parse_status(&status)?),
                    Err(_) => WrongDates { may_be_ahead: true, noted: Vec::new() },
                })
            }),
        }
    }

    fn in_status(status: &Status) -> WrongDates {
        let mut wrong_dates = WrongDates::default();
        for (_, log) in status.all_logs() {
            wrong_dates.may_be_ahead |= DatesAhead::of_clock(0).covers(log.dates_ahead_ms);
            let mut periods = Vec::new();
            for &NotedPeriod { first_seen_ms, last_seen_ms, dated_ms } in &log.dates_noted {
                periods.push(DatesAhead { first_seen_ms, last_seen_ms, dated_ms });
            }
            wrong_dates.noted.push(NotedDates { periods });
        }
        wrong_dates
    }

    /// Whether the first record at or after `time_ms`, dated `found_ms`, may have arrived earlier.
    fn doubts(&self, time_ms: u64, found_ms: u64) -> bool {
        (self.may_be_ahead && is_dated_ahead(found_ms))
            || self.noted.iter().any(|noted| noted.doubts_result(time_ms, found_ms))
    }
}
