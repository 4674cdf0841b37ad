//! Reads the transaction logs of `pgbench`.
//!
//! A line has: client, number, duration in microseconds, script, and the end as seconds and
//! microseconds. Transactions that end in the warm-up do not count. The summary of `pgbench` would
//! include them, with the time for preparing statements.

use std::fs;
use std::path::Path;
use std::time::Duration;

use cairnlog_benches::Result;
use cairnlog_benches::latency::{Latencies, Recorder};
use cairnlog_benches::load::{self, Outcome, SAMPLES_MAX};
use cairnlog_benches::report::Figures;

use crate::target::WARM_UP;

const MICROSECONDS: u64 = 1_000_000;

/// A record of letters. Its text form has the same length as its binary form.
pub(crate) fn record_of(record_bytes: usize) -> String {
    let letter = |byte: u8| char::from(b'a' + byte % 26);
    load::record_of(record_bytes).into_iter().map(letter).collect()
}

/// Reads all logs in `dir`, for the time `duration` after the warm-up.
pub(crate) fn read_logs(dir: &Path, duration: Duration) -> Result<Figures> {
    let mut transactions = Vec::new();
    for entry in fs::read_dir(dir)? {
        for line in fs::read_to_string(entry?.path())?.lines() {
            let transaction = parse(line)
                .ok_or_else(|| format!("invalid line in the log of pgbench: {line:?}"))?;
            transactions.push(transaction);
        }
    }
    figures(&transactions, duration)
}

/// One transaction, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Transaction {
    took_us: u64,
    ended_us: u64,
}

fn parse(line: &str) -> Option<Transaction> {
    let fields: Vec<&str> = line.split(' ').collect();
    let field = |index: usize| fields.get(index)?.parse::<u64>().ok();
    let ended_us = field(4)?.checked_mul(MICROSECONDS)?.checked_add(field(5)?)?;
    Some(Transaction { took_us: field(2)?, ended_us })
}

fn figures(transactions: &[Transaction], duration: Duration) -> Result<Figures> {
    let started_us =
        |transaction: &Transaction| transaction.ended_us.saturating_sub(transaction.took_us);
    let first_us =
        transactions.iter().map(started_us).min().ok_or("pgbench logged no transaction")?;
    let began_us = first_us + u64::try_from(WARM_UP.as_micros())?;
    let ends_us = began_us + u64::try_from(duration.as_micros())?;
    let mut recorder = Recorder::new(SAMPLES_MAX);
    let mut appends = 0;
    for transaction in transactions {
        if (began_us..ends_us).contains(&transaction.ended_us) {
            appends += 1;
            recorder.record(u128::from(transaction.took_us) * 1000);
        }
    }
    let latencies = Latencies::merge(vec![recorder]);
    Ok(Outcome { appends, elapsed: duration, latencies }.figures())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_of_the_log_is_parsed() {
        let transaction = parse("0 199 2241 0 1175850568 995598");
        let expected = Transaction { took_us: 2241, ended_us: 1_175_850_568_995_598 };
        assert_eq!(transaction, Some(expected));
        assert_eq!(parse("0 199 failed 0 1175850568 995598"), None);
        assert_eq!(parse(""), None);
    }

    #[test]
    fn only_transactions_after_the_warm_up_count() {
        let warm_up_us = u64::try_from(WARM_UP.as_micros()).expect("short");
        let at = |ended_us| Transaction { took_us: 100, ended_us: 1000 + ended_us };
        let mut transactions = vec![at(100), at(warm_up_us - 1)];
        transactions.extend([at(warm_up_us), at(warm_up_us + 500_000), at(warm_up_us + 1_000_000)]);
        let measured = figures(&transactions, Duration::from_secs(1)).expect("there are some");
        assert_eq!((measured.value, measured.p50_ns), (2.0, Some(100_000.0)));
        assert!(figures(&[], Duration::from_secs(1)).is_err());
    }

    #[test]
    fn a_record_has_its_length() {
        assert_eq!(record_of(1024).len(), 1024);
        assert!(record_of(100).bytes().all(|byte| byte.is_ascii_lowercase()));
    }
}
