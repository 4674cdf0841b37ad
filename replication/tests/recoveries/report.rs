//! Counts what runs have met. A check that never meets its case proves nothing.

/// The events of one or more runs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Report {
    /// Also the number of the last record.
    pub(crate) records: u64,
    pub(crate) recoveries: u64,
    /// Recoveries that have swapped log 1, and never finished.
    pub(crate) unfinished_recoveries: u64,
    /// Recoveries that another writer has overtaken.
    pub(crate) lost_races: u64,
    /// Jobs of replaced clusters and of guests that the backup has refused.
    pub(crate) refused_jobs: u64,
    pub(crate) failed_jobs: u64,
    pub(crate) late_writes: u64,
    /// Appends to log 2 that a replaced cluster has refused.
    pub(crate) fenced_appends: u64,
    pub(crate) appends_of_guests: u64,
    pub(crate) prunes: u64,
    pub(crate) erasures: u64,
    pub(crate) restored_forks: u64,
    pub(crate) restored_times: u64,
    /// Restores to a time that have left out the later records of an unfinished copy.
    pub(crate) times_in_unfinished_copies: u64,
}

impl Report {
    pub(crate) fn add(&mut self, other: &Report) {
        self.records += other.records;
        self.recoveries += other.recoveries;
        self.unfinished_recoveries += other.unfinished_recoveries;
        self.lost_races += other.lost_races;
        self.refused_jobs += other.refused_jobs;
        self.failed_jobs += other.failed_jobs;
        self.late_writes += other.late_writes;
        self.fenced_appends += other.fenced_appends;
        self.appends_of_guests += other.appends_of_guests;
        self.prunes += other.prunes;
        self.erasures += other.erasures;
        self.restored_forks += other.restored_forks;
        self.restored_times += other.restored_times;
        self.times_in_unfinished_copies += other.times_in_unfinished_copies;
    }

    /// The count of the rarest event.
    pub(crate) fn least(&self) -> u64 {
        let counts = [
            self.recoveries,
            self.unfinished_recoveries,
            self.lost_races,
            self.refused_jobs,
            self.failed_jobs,
            self.late_writes,
            self.fenced_appends,
            self.appends_of_guests,
            self.prunes,
            self.erasures,
            self.restored_forks,
            self.restored_times,
            self.times_in_unfinished_copies,
        ];
        counts.into_iter().min().unwrap_or(0)
    }
}
