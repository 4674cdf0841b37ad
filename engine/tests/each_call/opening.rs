//! An open, a recovery, and the checkpoints.

use std::io::Read;

use cairnlog_engine::errors::OpenError;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::sim::SimDisk;
use cairnlog_engine::streams::StreamLog;
use cairnlog_engine::{Log, Verdict};
use cairnlog_format::segment::file_name;

use super::Error;
use super::fixture::{Content, Digest, FORMS, Form, copy, plain_log, stream_log, streams_of};
use crate::common::replicas::{LOG, Node, replica_config};
use crate::common::sweep::sweep;
use crate::common::{Random, sim};

#[test]
fn an_open() {
    for form in FORMS {
        let closed = plain_log(form);
        let open = |disk: &SimDisk| -> Result<_, Error> {
            let log = form.open(disk)?;
            let found = (Digest::of(log.iter(..)?)?, log.cell(), log.checkpoints());
            log.close()?;
            Ok(found)
        };
        let outcome = |disk: &SimDisk, found| (found, Content::of(disk));
        sweep(&format!("open {form:?}"), || copy(&closed), open, outcome);
    }
}

#[test]
fn an_open_of_streams() {
    let closed = stream_log(Form::Packed);
    let open = |disk: &SimDisk| -> Result<_, Error> {
        let log = StreamLog::open_on(sim(disk), Form::Packed.config_of_streams())?;
        let streams = log.list("", None, 100)?;
        log.close()?;
        Ok(streams.into_iter().map(|info| (info.name, info.sequences)).collect::<Vec<_>>())
    };
    let outcome = |disk: &SimDisk, listed| (listed, streams_of(disk).unwrap());
    sweep("open streams", || copy(&closed), open, outcome);
}

/// The power is cut during the write of a long batch, until an outcome has a torn tail.
fn torn_log() -> SimDisk {
    let closed = plain_log(Form::WithParity);
    let cut = |seed| {
        let disk = copy(&closed);
        let log = Form::WithParity.open(&disk).unwrap();
        log.append(b"acknowledged").unwrap();
        disk.cut_at(disk.operations() + 1);
        log.append(&[7; 3000]).unwrap_err();
        disk.restart(seed);
        disk
    };
    let is_torn = |disk: &SimDisk| {
        let (_, report) = Log::open_on(sim(&copy(disk)), Form::WithParity.config()).unwrap();
        matches!(report.verdict, Verdict::TornTail { .. })
    };
    (0..100).map(cut).find(is_torn).expect("a write is torn")
}

#[test]
fn a_recovery() {
    let torn = torn_log();
    let recover =
        |disk: &SimDisk| -> Result<(), Error> { Ok(Form::WithParity.open(disk)?.close()?) };
    sweep("recovery", || copy(&torn), recover, |disk, ()| Content::of(disk));
}

/// Only the watermark proves that the last batch was durable.
#[test]
fn damage_never_passes_for_a_torn_tail() {
    let damaged = plain_log(Form::Bare);
    let name = file_name(5);
    let end = damaged.read_file(&name).iter().rposition(|byte| *byte == b'.').unwrap();
    damaged.flip_bit(&name, 8 * end as u64);
    let open = |disk: &SimDisk| match Log::open_on(sim(disk), Form::Bare.config()) {
        Err(OpenError::Damaged { report, .. }) => Ok(report.verdict),
        opened => opened.map(|(_, report)| report.verdict),
    };
    assert!(matches!(open(&copy(&damaged)), Ok(Verdict::Damaged(_))));
    sweep("damaged tail", || copy(&damaged), open, |disk, verdict| (verdict, disk.fingerprint()));
}

/// A replica may discard damage, because it can fetch the records again.
#[test]
fn a_replica_discards_nothing() {
    let node = Node::new(1, LOG);
    node.lead(1);
    node.append_some(&mut Random(1));
    node.replica.close().unwrap();
    let open = |disk: &SimDisk| -> Result<_, Error> {
        let mut config = replica_config();
        config.gives_up_damage = true;
        let (replica, _) = Replica::open_on(sim(disk), config)?;
        let found = (replica.durable_place(), replica.promised(), replica.missing());
        replica.close()?;
        Ok(found)
    };
    sweep("open replica", || copy(&node.disk), open, |disk, found| (found, Content::of(disk)));
}

#[test]
fn a_checkpoint_is_taken_and_restored() {
    let closed = plain_log(Form::WithParity);
    // The state is the number of all records, also of the trimmed ones.
    let count = |log: &Log| -> Result<u64, Error> {
        let mut checkpoint = log.newest_checkpoint()?.ok_or("no checkpoint is intact")?;
        let mut text = String::new();
        checkpoint.read_to_string(&mut text)?;
        Ok(text.parse::<u64>()? + Digest::of(log.iter(checkpoint.lsn()..)?)?.records)
    };
    let take = |disk: &SimDisk| -> Result<u64, Error> {
        let log = Form::WithParity.open(disk)?;
        let records = count(&log)?;
        log.checkpoint(log.durable_lsn(), |out| write!(out, "{records}"))?;
        log.close()?;
        Ok(records)
    };
    sweep(
        "checkpoint",
        || copy(&closed),
        take,
        |disk, records| {
            let log = Form::WithParity.open(disk).unwrap();
            assert_eq!(records, log.durable_lsn().get() - 1);
            (count(&log).unwrap(), log.checkpoints()[0])
        },
    );
}
