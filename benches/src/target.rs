//! The logs that `compare` measures, and the traits that wrap them.
//!
//! Threads: all writers share a `Target`. Each `Writer` and `Pipeline` belongs to one thread.

use std::path::Path;

use crate::Result;
use crate::engine::Engine;
use crate::peers::direct::Direct;
use crate::peers::direct_growing::DirectGrowing;
#[cfg(feature = "peers")]
use crate::peers::{commitlog::Commitlog, fjall::Fjall, okaywal::Okaywal, raft_engine::RaftEngine};

/// An open log.
pub trait Target: Sync {
    /// A writer for thread `writer_index`, whose appends return when they are durable.
    fn durable(&self, _writer_index: usize) -> Result<Box<dyn Writer + '_>> {
        Err("this target has no blocking append".into())
    }

    /// A writer whose appends may return before they are durable.
    fn buffered(&self, _writer_index: usize) -> Result<Box<dyn Writer + '_>> {
        Err("this target has no buffered append".into())
    }

    /// Durable appends of one thread, many in flight.
    fn pipeline(&self) -> Result<Box<dyn Pipeline + '_>> {
        Err("this target has no asynchronous append".into())
    }

    /// Stops all background work. Afterwards the directory can be removed.
    fn close(self: Box<Self>) -> Result<()> {
        Ok(())
    }
}

/// Appends of one thread, one at a time.
pub trait Writer {
    /// Appends one record.
    fn append(&mut self, record: &[u8]) -> Result<()>;
}

/// Durable appends of one thread, many in flight.
pub trait Pipeline {
    /// Starts an append.
    fn submit(&mut self, record: &[u8]) -> Result<()>;

    /// Waits until the oldest append in flight is durable.
    fn wait_oldest(&mut self) -> Result<()>;
}

/// The logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Cairnlog with default settings: a log that grows.
    Engine,
    /// Cairnlog with `retain_bytes`, filled so far that it overwrites its old segments.
    EngineRecycled,
    /// A bare loop of aligned writes or reads, without a log.
    Direct,
    /// A bare loop of aligned writes to new blocks.
    DirectGrowing,
    /// The program `fio`, with four durable writes of 1 MiB in flight.
    Fio,
    /// A bare loop that reads from the page cache and computes a CRC.
    ReadWithCrc,
    /// okaywal.
    Okaywal,
    /// fjall, a key-value store with a journal.
    Fjall,
    /// raft-engine with default settings.
    RaftEngine,
    /// raft-engine with pre-written log files to recycle.
    RaftEnginePrefilled,
    /// commitlog, which has no durable append.
    Commitlog,
}

impl Kind {
    /// All logs.
    pub const ALL: [Self; 11] = [
        Self::Engine,
        Self::EngineRecycled,
        Self::Direct,
        Self::DirectGrowing,
        Self::Fio,
        Self::ReadWithCrc,
        Self::Okaywal,
        Self::Fjall,
        Self::RaftEngine,
        Self::RaftEnginePrefilled,
        Self::Commitlog,
    ];

    /// The name in the table and on the command line.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Engine => "engine",
            Self::EngineRecycled => "engine-recycled",
            Self::Direct => "direct",
            Self::DirectGrowing => "direct-growing",
            Self::Fio => "fio",
            Self::ReadWithCrc => "read-with-crc",
            Self::Okaywal => "okaywal",
            Self::Fjall => "fjall",
            Self::RaftEngine => "raft-engine",
            Self::RaftEnginePrefilled => "raft-engine-prefilled",
            Self::Commitlog => "commitlog",
        }
    }

    /// Whether this build contains the log.
    #[must_use]
    pub fn is_built(self) -> bool {
        match self {
            Self::Engine
            | Self::EngineRecycled
            | Self::Direct
            | Self::DirectGrowing
            | Self::Fio
            | Self::ReadWithCrc => true,
            Self::Okaywal
            | Self::Fjall
            | Self::RaftEngine
            | Self::RaftEnginePrefilled
            | Self::Commitlog => cfg!(feature = "peers"),
        }
    }

    /// Opens a new log in `dir`, an empty directory, and fills it as far as the measurement needs.
    pub fn open(self, dir: &Path) -> Result<Box<dyn Target>> {
        match self {
            Self::Direct => Ok(Box::new(Direct::open(dir)?)),
            Self::DirectGrowing => Ok(Box::new(DirectGrowing::new(dir))),
            Self::Engine => Ok(Box::new(Engine::open_growing(dir)?)),
            Self::EngineRecycled => Ok(Box::new(Engine::open_recycling(dir)?)),
            Self::Fio | Self::ReadWithCrc => Err(format!("{} is not a log", self.name()).into()),
            #[cfg(feature = "peers")]
            Self::Okaywal => Ok(Box::new(Okaywal::open(dir)?)),
            #[cfg(feature = "peers")]
            Self::Fjall => Ok(Box::new(Fjall::open(dir)?)),
            #[cfg(feature = "peers")]
            Self::RaftEngine => Ok(Box::new(RaftEngine::open(dir)?)),
            #[cfg(feature = "peers")]
            Self::RaftEnginePrefilled => Ok(Box::new(RaftEngine::open_prefilled(dir)?)),
            #[cfg(feature = "peers")]
            Self::Commitlog => Ok(Box::new(Commitlog::open(dir)?)),
            #[cfg(not(feature = "peers"))]
            missing => Err(format!("{} is not in this build", missing.name()).into()),
        }
    }
}
