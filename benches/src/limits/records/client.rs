//! Appends of one `Appender` of the Rust client, which works in one thread.

use cairnlog_benches::Result;
use cairnlog_benches::target::{Pipeline, Target};
use cairnlog_replication::{AppendOptions, Appender, Client, ClientConfig};
use tokio::runtime::{Builder, Runtime};

use super::{STREAM, Sample, Shape};

pub(super) struct RustClient {
    pub(super) config: ClientConfig,
    pub(super) sample: Sample,
}

impl Target for RustClient {
    fn pipeline(&self) -> Result<Box<dyn Pipeline + '_>> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let client = runtime.block_on(Client::connect(self.config.clone()))?;
        let appender =
            runtime.block_on(client.stream_appender(STREAM, AppendOptions::default()))?;
        Ok(Box::new(Connection { sample: self.sample, appender, _client: client, runtime }))
    }
}

struct Connection {
    sample: Sample,
    appender: Appender,
    /// Keeps the connection open.
    _client: Client,
    runtime: Runtime,
}

impl Pipeline for Connection {
    fn submit(&mut self, body: &[u8]) -> Result<()> {
        match self.sample.shape {
            Shape::Plain => {
                let records = vec![body; self.sample.records];
                Ok(self.runtime.block_on(self.appender.submit(&records))?)
            }
            Shape::Whole => {
                let records: Vec<_> = self.sample.whole_records(body).collect();
                Ok(self.runtime.block_on(self.appender.submit_whole(&records))?)
            }
        }
    }

    fn wait_oldest(&mut self) -> Result<()> {
        self.runtime.block_on(self.appender.next()).ok_or("nothing is in flight")??;
        Ok(())
    }
}
