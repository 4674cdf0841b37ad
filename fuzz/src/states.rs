//! Calls of a `StreamLog` or a `StateLog`, with crashes and disk errors, compared with a model.
//!
//! Properties
//!  C1. Every change that was acknowledged survives every crash and disk error.
//!  C2. A change that a crash interrupts is there as a whole or not at all, also one to two
//!      streams.
//!  C3. A change that was refused, by a rule or by a full disk, leaves no trace.
//!  C4. The log always opens again, also after a power cut during its recovery, and its files are
//!      intact.
//!  C5. A repeated request of a producer stores nothing, also after a crash.
//!
//! Bounds: [`STEPS_MAX`] steps; records up to 20 KiB.

mod machine;
mod streams;

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use arbitrary::{Arbitrary, Unstructured};
use cairnlog_engine::Config;
use cairnlog_engine::disk::Disk;
use cairnlog_engine::errors::AppendError;
use cairnlog_engine::offline::verify_on;
use cairnlog_engine::sim::{POWER_CUT, SimDisk};

use crate::model::{OPERATION_KINDS, config};

const STEPS_MAX: usize = 96;

/// A sequence of steps for one kind of log, and the seed of the disk.
#[derive(Debug)]
pub struct Case {
    seed: u16,
    packs: bool,
    steps: Steps,
}

#[derive(Debug)]
enum Steps {
    Streams(Vec<Step<streams::Change>>),
    Machine(Vec<Step<machine::Change>>),
}

impl<'a> Arbitrary<'a> for Case {
    fn arbitrary(u: &mut Unstructured<'a>) -> arbitrary::Result<Case> {
        let seed = u.arbitrary()?;
        let packs = u.arbitrary()?;
        let has_streams: bool = u.arbitrary()?;
        let steps = if has_streams { Steps::Streams(steps(u)?) } else { Steps::Machine(steps(u)?) };
        Ok(Case { seed, packs, steps })
    }
}

/// Three of four steps are changes, so that a state builds up between two crashes.
fn steps<'a, C: Arbitrary<'a>>(u: &mut Unstructured<'a>) -> arbitrary::Result<Vec<Step<C>>> {
    let mut steps = Vec::new();
    while !u.is_empty() && steps.len() < STEPS_MAX {
        let is_event = u.arbitrary::<u8>()?.is_multiple_of(4);
        steps.push(if is_event {
            Step::Event(u.arbitrary()?)
        } else {
            Step::Change(u.arbitrary()?)
        });
    }
    Ok(steps)
}

#[derive(Debug)]
enum Step<C> {
    Change(C),
    Event(Event),
}

#[derive(Arbitrary, Clone, Copy, Debug)]
enum Event {
    /// Compares the whole state with the model.
    Compare,
    /// Closes the log, and opens it again.
    Close,
    /// Cuts the power during a later disk operation.
    CutPower {
        operations: u8,
    },
    /// Kills the process before a later disk operation.
    Kill {
        operations: u8,
    },
    /// Cuts the power now, and again during recovery.
    CutTwice {
        operations: u8,
    },
    Fail {
        kind: u8,
        nth: u8,
        full: bool,
    },
    /// Sets the free disk space in KiB; from 128 on: unlimited.
    SetSpace {
        kib: u8,
    },
}

/// Why a call did not succeed.
#[derive(Debug)]
enum Failed {
    /// By a rule that the model knows too.
    Refused(String),
    /// Nothing has changed, and the log continues.
    NoSpace,
    /// The log has to be opened again. The change may be in it.
    Storage(String),
}

impl Failed {
    fn of_append(error: &AppendError) -> Failed {
        match error {
            AppendError::Full(failure) | AppendError::NoSegment(failure)
                if failure.source.kind() != POWER_CUT =>
            {
                Failed::NoSpace
            }
            error => Failed::Storage(error.to_string()),
        }
    }
}

/// A kind of log, with its model.
trait Subject: Sized {
    type Change;
    type Model: Clone + Debug + Default;

    fn open(disk: Arc<dyn Disk>, config: Config) -> Result<Self, String>;

    /// The model after a change; `None` if the log must refuse the change. Records are made from
    /// `step`, so that those of two steps differ.
    fn predict(model: &Self::Model, change: &Self::Change, step: u64) -> Option<Self::Model>;

    /// Makes a change to a log that is in the state `model`.
    fn change(&self, model: &Self::Model, change: &Self::Change, step: u64) -> Result<(), Failed>;

    /// Whether the log is in this state. Fails if it cannot be read.
    fn is_in(&self, model: &Self::Model) -> Result<bool, String>;

    fn close(self) -> Result<(), String>;
}

/// A record of at least 8 bytes that no other step makes.
fn record_of(step: u64, bytes: usize) -> Vec<u8> {
    let mut record = step.to_le_bytes().to_vec();
    record.resize(bytes.max(record.len()), record[0]);
    record
}

/// What may make calls fail, in the order of what it takes to clear it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Threat {
    None,
    /// A new process clears it.
    Kill,
    /// A power cut clears it.
    Disk,
}

struct World<S: Subject> {
    disk: SimDisk,
    seed: u64,
    config: Config,
    /// `Some` between two steps.
    log: Option<S>,
    model: S::Model,
    threat: Threat,
}

impl<S: Subject> World<S> {
    fn log(&self) -> &S {
        self.log.as_ref().expect("the log is open between two steps")
    }

    fn change(&mut self, change: &S::Change, step: u64) {
        let predicted = S::predict(&self.model, change, step);
        match (self.log().change(&self.model, change, step), predicted) {
            (Ok(()), Some(model)) => self.model = model,
            (Ok(()), None) => panic!("C3: step {step} must be refused"),
            (Err(Failed::Refused(reason)), Some(_)) => panic!("C1: step {step}: {reason}"),
            (Err(Failed::Refused(_)), None) => {}
            (Err(Failed::NoSpace), _) => assert_ne!(self.threat, Threat::None, "step {step}"),
            (Err(Failed::Storage(reason)), predicted) => self.recover(&reason, predicted),
        }
    }

    fn handle(&mut self, event: Event) {
        let later = |operations: u8| self.disk.operations() + 1 + u64::from(operations % 64);
        match event {
            Event::Compare => match self.log().is_in(&self.model) {
                Ok(is_in) => assert!(is_in, "C1, C3: the log differs from {:?}", self.model),
                Err(reason) => self.recover(&reason, None),
            },
            Event::Close => match self.log.take().map_or(Ok(()), S::close) {
                Ok(()) if self.threat == Threat::None => self.open(None),
                Ok(()) => self.recover("it was closed", None),
                Err(reason) => self.recover(&reason, None),
            },
            Event::CutPower { operations } => {
                self.disk.cut_at(later(operations));
                self.threat = Threat::Disk;
            }
            Event::Kill { operations } => {
                self.disk.kill_at(later(operations));
                self.threat = self.threat.max(Threat::Kill);
            }
            Event::CutTwice { operations } => {
                self.cut_power();
                self.disk.cut_at(self.disk.operations() + 1 + u64::from(operations % 32));
                self.log = S::open(Arc::new(self.disk.clone()), self.config.clone()).ok();
                self.cut_power();
                self.open(None);
            }
            Event::Fail { kind, nth, full } => {
                let kind = OPERATION_KINDS[usize::from(kind) % OPERATION_KINDS.len()];
                let error = if full { io::ErrorKind::StorageFull } else { io::ErrorKind::Other };
                self.disk.fail_nth(kind, u64::from(nth % 16) + 1, error);
                self.threat = Threat::Disk;
            }
            Event::SetSpace { kib } => {
                self.disk.set_free_bytes((kib < 128).then(|| u64::from(kib) << 10));
                self.threat = Threat::Disk;
            }
        }
    }

    /// Ends the process without letting it write, and clears all faults.
    fn cut_power(&mut self) {
        self.disk.cut_at(0);
        self.log = None;
        self.seed += 1;
        self.disk.restart(self.seed);
        self.disk.set_free_bytes(None);
        self.threat = Threat::None;
    }

    /// Opens the log again after a failure. `interrupted`: the state if the last change is there.
    fn recover(&mut self, reason: &str, interrupted: Option<S::Model>) {
        match self.threat {
            Threat::None => panic!("a call fails without a fault: {reason}"),
            Threat::Kill => {
                self.disk.kill_at(0);
                self.log = None;
                self.disk.kill_process();
                self.threat = Threat::None;
            }
            Threat::Disk => self.cut_power(),
        }
        self.open(interrupted);
    }

    /// Opens the log while no fault is pending, and compares it with the model.
    fn open(&mut self, interrupted: Option<S::Model>) {
        let log = S::open(Arc::new(self.disk.clone()), self.config.clone());
        let log = log.unwrap_or_else(|reason| panic!("C4: {reason}"));
        let is_in = |model| log.is_in(model).unwrap_or_else(|reason| panic!("C4: {reason}"));
        if !is_in(&self.model) {
            let Some(model) = interrupted.as_ref().filter(|model| is_in(model)) else {
                panic!("C1, C2: the log is neither {:?} nor {interrupted:?}", self.model);
            };
            self.model = model.clone();
        }
        self.log = Some(log);
    }
}

fn run<S: Subject>(case: &Case, steps: &[Step<S::Change>]) {
    let seed = u64::from(case.seed);
    let mut config = config();
    config.pack = case.packs;
    let mut world = World::<S> {
        disk: SimDisk::new(seed),
        seed,
        config,
        log: None,
        model: S::Model::default(),
        threat: Threat::None,
    };
    world.open(None);
    for (number, step) in (1..).zip(steps) {
        match step {
            Step::Change(change) => world.change(change, number),
            Step::Event(event) => world.handle(*event),
        }
    }
    world.cut_power();
    world.open(None);
    let closed = world.log.take().map_or(Ok(()), S::close);
    closed.unwrap_or_else(|reason| panic!("no faults are left: {reason}"));
    let report = verify_on(&world.disk, &mut |_, _| {});
    let report = report.unwrap_or_else(|error| panic!("no faults are left: {error}"));
    assert!(report.is_whole(), "C4: {report:?}");
}

/// Checks C1 to C5 on one sequence of steps.
pub fn check(case: &Case) {
    match &case.steps {
        Steps::Streams(steps) => run::<streams::Streams>(case, steps),
        Steps::Machine(steps) => run::<machine::Machine>(case, steps),
    }
}
