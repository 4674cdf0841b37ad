//! The channels and services through which the event loop reaches the outside. A server connects
//! them to threads and to the network. The simulator connects them to its own models.

use std::sync::mpsc::Sender;

use cairnlog_protocol::action::{Lookup, Notice, Operation};
use cairnlog_protocol::anti_entropy::Job;
use tokio::sync::mpsc::UnboundedSender;

use crate::driver::event::Event;
use crate::driver::register_client::RegisterClient;

/// Where the loop sends its requests. Their results come back as [`Event`]s.
pub(crate) struct Outputs {
    /// The operations on the log, which must run in the order of this queue.
    pub(crate) operations: Sender<Operation>,
    /// The requests for the catch-up thread.
    pub(crate) lookups: Sender<Lookup>,
    /// The requests for the repair thread.
    pub(crate) jobs: Sender<Job>,
    /// The sender of the loop's own event queue, used for [`Event::LogChanged`] and by handles.
    pub(crate) events: UnboundedSender<Event>,
    /// The client of the service that grants epochs. `None`: an operator chooses the leader.
    pub(crate) register: Option<Box<dyn RegisterClient>>,
    /// Returns random numbers.
    pub(crate) random: Box<dyn FnMut() -> u64 + Send>,
    /// Receives what the node reports, for tests.
    pub(crate) notices: Option<Sender<Notice>>,
}
