//! A tutorial for crash tests with [`cairnlog_engine::sim`]: a small store with a bug that ordinary
//! tests do not find.
//!
//! ```text
//! cargo run -p cairnlog-engine --example crash_lab
//! ```
//!
//! The store is a ledger with accounts and transfers. It keeps the transfers in a [`Log`] and the
//! balances in memory. There are two versions. The hasty one acknowledges a transfer when it has an
//! LSN ([`Log::append_buffered`]). That is fast, and passes every test without a power cut. The
//! careful one waits until the transfer is durable ([`Log::append`]). The ledger applies its
//! records itself only to show that bug: a real one would be a [`cairnlog_engine::StateLog`].
//!
//! To test your own state machine:
//!
//! 1. Run it on a [`SimDisk`]. Code that uses the engine opens its log with [`Log::open_on`]. Code
//!    with its own files uses the trait [`cairnlog_engine::disk::Disk`].
//! 2. Write the work as [`Scenario::run`]. It continues until the disk returns an error, and
//!    returns what was promised until then: here, the balances after the last acknowledged
//!    transfer.
//! 3. Write what must be true after a power cut as [`Scenario::check`]. It opens the store as after
//!    any restart, and checks that every acknowledged transfer is there.
//! 4. Run it with an [`Explorer`]. It cuts the power at every operation, and for each cut checks
//!    many possible states of the disk: unsynced sectors survive, are lost, or are torn.
//!
//! A failure is reported with a command that reproduces the state, for a debugger:
//! `CAIRNLOG_REPLAY=1:23:0 cargo run -p cairnlog-engine --example crash_lab`.
//!
//! The exit code is 0 if the bug was found and the careful ledger passed, otherwise 1.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;

use cairnlog_engine::sim::{Explorer, Failure, REPLAY_VARIABLE, Report, Scenario, SimDisk};
use cairnlog_engine::{Config, Log, Lsn};

/// The balance of each account.
type Balances = BTreeMap<u8, i64>;

/// When a transfer is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Acknowledge {
    /// When it has an LSN. This is the bug.
    Hastily,
    /// When it is durable.
    WhenDurable,
}

/// An amount that moves from one account to another.
struct Transfer {
    from: u8,
    to: u8,
    sum: u16,
}

impl Transfer {
    fn encode(&self) -> [u8; 4] {
        let [low, high] = self.sum.to_le_bytes();
        [self.from, self.to, low, high]
    }

    fn decode(bytes: &[u8]) -> Result<Transfer, String> {
        let [from, to, low, high] = *bytes else { return Err(format!("{bytes:?}: no transfer")) };
        Ok(Transfer { from, to, sum: u16::from_le_bytes([low, high]) })
    }

    fn apply(&self, balances: &mut Balances) {
        *balances.entry(self.from).or_default() -= i64::from(self.sum);
        *balances.entry(self.to).or_default() += i64::from(self.sum);
    }
}

/// The store.
struct Ledger {
    log: Log,
    balances: Balances,
}

impl Ledger {
    /// Opens the log and replays it.
    fn open(disk: &SimDisk) -> Result<Ledger, String> {
        let config = Config::with_segment_bytes(64 << 10);
        let (log, _) = Log::open_on(Arc::new(disk.clone()), config).map_err(|e| e.to_string())?;
        let mut balances = Balances::new();
        // Unlike `..`, this range fails if the first records were dropped.
        for record in log.iter(Lsn::FIRST..).map_err(|e| e.to_string())? {
            let record = record.map_err(|e| e.to_string())?;
            Transfer::decode(record.bytes())?.apply(&mut balances);
        }
        Ok(Ledger { log, balances })
    }

    fn transfer(&mut self, transfer: &Transfer, when: Acknowledge) -> Result<(), String> {
        let record = transfer.encode();
        match when {
            Acknowledge::Hastily => self.log.append_buffered(&record).map(drop),
            Acknowledge::WhenDurable => self.log.append(&record).map(drop),
        }
        .map_err(|error| error.to_string())?;
        transfer.apply(&mut self.balances);
        Ok(())
    }
}

/// Transfers on a ledger, until the power is cut.
struct Transfers(Acknowledge);

/// What the ledger promised.
#[derive(Default)]
struct Promised {
    /// The balances after the last acknowledged transfer.
    balances: Balances,
    /// The transfer without a response. It may have been stored or not.
    in_doubt: Option<Transfer>,
}

impl Transfers {
    fn work(&self, disk: &SimDisk, seed: u64, promised: &mut Promised) -> Result<(), String> {
        let mut ledger = Ledger::open(disk)?;
        for number in 0..8_u8 {
            let [shift, ..] = seed.to_le_bytes();
            let from = number % 3;
            let to = number.wrapping_add(shift) % 4;
            let transfer = Transfer { from, to, sum: 100 + u16::from(number) };
            let acknowledged = ledger.transfer(&transfer, self.0);
            promised.in_doubt = Some(transfer);
            acknowledged?;
            promised.balances = ledger.balances.clone();
            promised.in_doubt = None;
        }
        ledger.log.close().map_err(|error| error.to_string())
    }
}

impl Scenario for Transfers {
    type Evidence = Promised;

    fn run(&self, disk: &SimDisk, seed: u64) -> Promised {
        let mut promised = Promised::default();
        // An error means that the power was cut. Only what was promised before counts.
        let _ = self.work(disk, seed, &mut promised);
        promised
    }

    fn check(&self, disk: &SimDisk, promised: &Promised) -> Result<(), String> {
        let found = Ledger::open(disk)?.balances;
        let mut with_doubt = promised.balances.clone();
        if let Some(transfer) = &promised.in_doubt {
            transfer.apply(&mut with_doubt);
        }
        if found == promised.balances || found == with_doubt {
            return Ok(());
        }
        Err(format!("acknowledged {:?}, found {found:?}", promised.balances))
    }
}

fn explore(when: Acknowledge) -> Result<Report, Failure> {
    Explorer::new("cargo run -p cairnlog-engine --example crash_lab")
        .seeds(1..4)
        .outcomes(12)
        .explore(&Transfers(when))
}

fn main() -> ExitCode {
    if std::env::var_os(REPLAY_VARIABLE).is_some() {
        println!("the state named by {REPLAY_VARIABLE}, on the hasty ledger");
    }
    println!("the hasty ledger:");
    let found = match explore(Acknowledge::Hastily) {
        Ok(report) => {
            println!("{report}\nthe bug was not found");
            false
        }
        Err(failure) => {
            println!("{failure}");
            true
        }
    };
    println!("\nthe careful ledger:");
    let passed = match explore(Acknowledge::WhenDurable) {
        Ok(report) => {
            println!("{report}");
            true
        }
        Err(failure) => {
            println!("{failure}");
            false
        }
    };
    if found && passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
