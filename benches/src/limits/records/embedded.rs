//! Appends to a `StreamLog` in this process.

use std::collections::VecDeque;
use std::path::Path;

use cairnlog_benches::Result;
use cairnlog_benches::target::{Pipeline, Target};
use cairnlog_engine::Config;
use cairnlog_engine::streams::{StreamLog, StreamSettings, StreamTicket};

use super::{STREAM, Sample, Shape};

pub(super) struct Embedded {
    log: StreamLog,
    sample: Sample,
}

impl Embedded {
    pub(super) fn open(dir: &Path, sample: Sample) -> Result<Self> {
        let log = StreamLog::open(dir, Config::default())?;
        log.create(STREAM, StreamSettings::default())?;
        Ok(Self { log, sample })
    }
}

impl Target for Embedded {
    fn pipeline(&self) -> Result<Box<dyn Pipeline + '_>> {
        Ok(Box::new(Submissions { target: self, tickets: VecDeque::new() }))
    }

    fn close(self: Box<Self>) -> Result<()> {
        Ok(self.log.close()?)
    }
}

struct Submissions<'a> {
    target: &'a Embedded,
    tickets: VecDeque<StreamTicket>,
}

impl Pipeline for Submissions<'_> {
    fn submit(&mut self, body: &[u8]) -> Result<()> {
        let Embedded { log, sample } = self.target;
        let ticket = match sample.shape {
            Shape::Plain => log.submit(STREAM, &vec![body; sample.records])?,
            Shape::Whole => log.submit_whole(STREAM, sample.whole_records(body))?,
        };
        self.tickets.push_back(ticket);
        Ok(())
    }

    fn wait_oldest(&mut self) -> Result<()> {
        self.tickets.pop_front().ok_or("nothing is in flight")?.wait()?;
        Ok(())
    }
}
