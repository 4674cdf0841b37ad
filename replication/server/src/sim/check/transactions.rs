//! The oracle of transactions. It reads the committed log, and shares no code with the table of
//! streams.
//!
//! Invariants
//!  SIM-TRANSACTIONS-1. Records and offsets are stored only while their id has an open transaction.
//!  SIM-TRANSACTIONS-2. A commit has exactly the records and the offset that its producer wanted to
//!      commit together, or nothing: a late request can begin an empty transaction.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::streams::server::{ProducerEpoch, TransactionOutcome};
use serde::Deserialize;
use serde_json::Value;

use crate::sim::transactional::{Body, Intent, TRANSACTIONAL_IDS};

#[derive(Debug, Default)]
pub(in crate::sim) struct Transactions {
    /// By the LSN at which they began.
    all: BTreeMap<Lsn, Transaction>,
    /// For each id, its instances by the LSN at which they got their epoch.
    owners: [BTreeMap<Lsn, ProducerEpoch>; TRANSACTIONAL_IDS.len()],
}

#[derive(Debug, Default)]
struct Transaction {
    client: usize,
    records: BTreeMap<Lsn, Body>,
    /// By the name of their stream.
    offsets: BTreeMap<String, u64>,
    end: Option<(Lsn, TransactionOutcome)>,
}

impl Transaction {
    /// `None` if it had not ended when the log ended at `end_lsn`.
    fn outcome_at(&self, end_lsn: Lsn) -> Option<TransactionOutcome> {
        self.end.filter(|(lsn, _)| *lsn < end_lsn).map(|(_, outcome)| outcome)
    }

    fn intent(&self) -> Option<Intent> {
        self.records.values().next().map(|body| body.intent)
    }

    /// SIM-TRANSACTIONS-2.
    fn may_commit(&self) -> bool {
        let Some(intent) = self.intent() else { return self.offsets.is_empty() };
        intent.outcome == TransactionOutcome::Commit
            && self.records.values().all(|body| body.intent == intent)
            && self.records.values().map(|body| body.index).eq(0..intent.records)
            && self.offsets.len() == 1
    }
}

impl Transactions {
    /// Handles a committed record that is JSON: an operation, or a [`Body`].
    pub(super) fn apply(&mut self, lsn: Lsn, json: &Value) -> Result<(), String> {
        if json.get("intent").is_some() {
            let body: Body = decode(json)?;
            self.open_mut(body.client)?.records.insert(lsn, body);
        } else if json["operation"] == "transaction" {
            let client = TRANSACTIONAL_IDS.iter().position(|id| json["id"] == *id);
            self.apply_step(lsn, client.ok_or("has an unknown id")?, &json["step"])?;
        }
        Ok(())
    }

    fn apply_step(&mut self, lsn: Lsn, client: usize, step: &Value) -> Result<(), String> {
        let starts_anew = step.get("init").is_some() || step.get("begin").is_some();
        if starts_anew && let Ok(open) = self.open_mut(client) {
            return Err(format!("leaves {open:?} open"));
        }
        if let Some(owner) = step.get("init") {
            self.owners[client].insert(lsn, decode(&owner["current"])?);
        } else if step.get("begin").is_some() {
            self.all.insert(lsn, Transaction { client, ..Transaction::default() });
        } else if let Some(staged) = step.get("offset") {
            let next = decode(&staged["offset"]["next"])?;
            self.open_mut(client)?.offsets.insert(decode(&staged["stream"])?, next);
        } else if let Some(outcome) = step.get("end") {
            let outcome: TransactionOutcome = decode(outcome)?;
            let open = self.open_mut(client)?;
            if outcome == TransactionOutcome::Commit && !open.may_commit() {
                return Err(format!("commits {open:?}"));
            }
            open.end = Some((lsn, outcome));
        }
        Ok(())
    }

    /// SIM-TRANSACTIONS-1.
    fn open_mut(&mut self, client: usize) -> Result<&mut Transaction, &'static str> {
        let last = self.all.values_mut().rfind(|one| one.client == client);
        last.filter(|last| last.end.is_none()).ok_or("is in no open transaction")
    }

    /// The instance that had an id when the log ended at `end_lsn`.
    pub(in crate::sim) fn owner_at(&self, client: usize, end_lsn: Lsn) -> Option<ProducerEpoch> {
        self.owners[client].range(..end_lsn).next_back().map(|(_, owner)| *owner)
    }

    pub(in crate::sim) fn open_count_at(&self, end_lsn: Lsn) -> usize {
        self.all.range(..end_lsn).filter(|(_, one)| one.outcome_at(end_lsn).is_none()).count()
    }

    /// Where the transaction began, if it had ended as intended when the log ended at `end_lsn`.
    pub(in crate::sim) fn fulfilled_at(&self, intent: Intent, end_lsn: Lsn) -> Option<Lsn> {
        let (first_lsn, found) = self.all.iter().rfind(|(_, one)| one.intent() == Some(intent))?;
        (found.outcome_at(end_lsn) == Some(intent.outcome)).then_some(*first_lsn)
    }

    /// The committed records of a stream before its first open one.
    pub(in crate::sim) fn stable_lsns_at(&self, stream: usize, end_lsn: Lsn) -> Vec<Lsn> {
        let mut stable_end = end_lsn;
        let mut committed = Vec::new();
        for one in self.all.values() {
            for (lsn, _) in one.records.iter().filter(|(_, body)| body.stream == stream) {
                match one.outcome_at(end_lsn) {
                    Some(TransactionOutcome::Commit) => committed.push(*lsn),
                    Some(TransactionOutcome::Abort) => {}
                    None => stable_end = stable_end.min(*lsn),
                }
            }
        }
        committed.retain(|lsn| *lsn < stable_end);
        committed.sort_unstable();
        committed
    }

    /// The position of each consumer of a stream.
    pub(in crate::sim) fn positions_at(&self, stream: &str, end_lsn: Lsn) -> BTreeMap<String, u64> {
        let mut positions = BTreeMap::new();
        for one in self.all.values() {
            if one.outcome_at(end_lsn) == Some(TransactionOutcome::Commit)
                && let Some(next) = one.offsets.get(stream)
            {
                positions.insert(TRANSACTIONAL_IDS[one.client].to_owned(), *next);
            }
        }
        positions
    }
}

fn decode<'a, T: Deserialize<'a>>(json: &'a Value) -> Result<T, String> {
    T::deserialize(json).map_err(|error| format!("cannot be decoded: {error}"))
}
