//! The settings of a run, and the sizes of its logs.

use std::path::PathBuf;
use std::sync::Arc;

use cairnlog_benches::Result;
use cairnlog_benches::process::Supervisor;
use clap::ValueEnum;

/// How much history a log or a fixture has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Size {
    /// No history.
    New,
    /// 1/200 of the full size, for the test.
    Small,
    /// A tenth of the full size.
    Tenth,
    /// 20 million appends in 30,000 segments.
    Full,
}

impl Size {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Size::New => "new",
            Size::Small => "small",
            Size::Tenth => "tenth",
            Size::Full => "full",
        }
    }

    /// Scales a count of the full size down to this one.
    pub(crate) fn scale(self, full: u64) -> u64 {
        match self {
            Size::New => 0,
            Size::Small => full.div_ceil(200),
            Size::Tenth => full / 10,
            Size::Full => full,
        }
    }
}

/// A run. Dropping it stops all servers, and removes the files that are not kept.
pub(crate) struct Setup {
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) program: PathBuf,
    /// Where the aged logs outlive the run.
    pub(crate) keep: Option<PathBuf>,
    /// In ascending order.
    pub(crate) sizes: Vec<Size>,
    pub(crate) seed: u64,
    pub(crate) rounds: usize,
    pub(crate) uses_perf: bool,
}

impl Setup {
    /// Makes an empty folder for a fixture of this run, in place of an earlier one.
    pub(crate) fn empty_folder(&self, name: &str, size: Size) -> Result<PathBuf> {
        let name = format!("{name}-{}", size.name());
        let folder = self.supervisor.dir().join(&name);
        if folder.exists() {
            std::fs::remove_dir_all(folder)?;
        }
        self.supervisor.make_dir(&name)
    }

    /// Makes one thing for each size.
    pub(crate) fn for_each_size<T>(&self, make: impl FnMut(Size) -> Result<T>) -> Result<Vec<T>> {
        self.sizes.iter().copied().map(make).collect()
    }
}

impl Drop for Setup {
    fn drop(&mut self) {
        self.supervisor.stop_all();
    }
}
