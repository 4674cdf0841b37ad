//! The client's view of the network: two small traits, so that tests can replace the servers, and a
//! lane as a pair of queues.
//!
//! Two tasks move frames between the queues and the stream, because a partial send or receive must
//! not be cancelled. They end with the [`Lane`]. Frames that arrive together are passed on
//! together, and so are waiting frames.
//!
//! Bounds: [`ANSWERS_MAX`] groups of received frames wait. The sender limits what waits to be sent.

use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::transport::{self, ClientConnection};

/// One group being read and one on its way, so that neither side waits.
const ANSWERS_MAX: usize = 2;
/// Most frames sent at once.
const FRAMES_AT_ONCE: usize = 64;

/// A boxed future, for traits used through pointers.
pub(crate) type Wait<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Why there is no connection.
#[derive(Clone, Debug)]
pub(super) struct NoLink {
    /// For people.
    pub(super) text: String,
    pub(super) cause: Cause,
}

/// Whether another attempt to connect can succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// It can.
    Temporary,
    /// It cannot: this client has no certificates, but the server requires them or is on another
    /// machine.
    Refused,
    /// It cannot: the name of the server does not exist.
    UnknownName,
}

/// Connects to servers.
pub(super) trait Dial: Send + Sync + fmt::Debug {
    /// Connects to this address. If it has several servers, takes the one after the last.
    fn connect<'a>(&'a self, address: &'a str) -> Wait<'a, Result<Arc<dyn Link>, NoLink>>;
    /// Whether the address has several servers.
    fn has_others(&self, address: &str) -> bool;
    /// Closes all connections, and waits briefly for the servers to notice.
    fn close(&self) -> Wait<'_, ()>;
}

/// A connection to a server.
pub(super) trait Link: Send + Sync + fmt::Debug {
    /// Opens a lane. After an error, the connection is of no more use.
    fn open(&self) -> Wait<'_, Result<Lane, String>>;
    /// The protocol version of the server. It closes the connection after a request that its
    /// version does not know.
    fn version(&self) -> u8;
}

/// A lane. Dropping `frames` finishes the sending direction.
#[derive(Debug)]
pub(super) struct Lane {
    /// Frames to send, with their length.
    pub(super) frames: mpsc::UnboundedSender<Vec<u8>>,
    /// Received frames without their length. An error is the last item.
    answers: mpsc::Receiver<Result<VecDeque<Vec<u8>>, String>>,
    /// The rest of a received group.
    taken: VecDeque<Vec<u8>>,
    tasks: JoinSet<()>,
}

impl Lane {
    /// Creates a lane and returns its other ends: frames to send, and received answers.
    pub(super) fn pair() -> (Lane, mpsc::UnboundedReceiver<Vec<u8>>, Answers) {
        let (frames, sent) = mpsc::unbounded_channel();
        let (came, answers) = mpsc::channel(ANSWERS_MAX);
        (Lane { frames, answers, taken: VecDeque::new(), tasks: JoinSet::new() }, sent, came)
    }

    /// The next frame. Cancel-safe.
    ///
    /// # Errors
    /// The lane broke or the server ended it.
    pub(super) async fn answer(&mut self) -> Result<Vec<u8>, String> {
        let ended = || Err("the server ended the lane".to_owned());
        loop {
            if let Some(frame) = self.taken.pop_front() {
                return Ok(frame);
            }
            self.taken = self.answers.recv().await.unwrap_or_else(ended)?;
        }
    }

    /// The next frame, if it arrived together with the last one.
    pub(super) fn take_ready(&mut self) -> Option<Vec<u8>> {
        self.taken.pop_front()
    }

    fn over(lane: transport::Lane) -> Lane {
        let (mut sender, mut receiver) = lane.split();
        let (mut lane, mut sent, came) = Lane::pair();
        lane.tasks.spawn(async move {
            let mut frames = Vec::new();
            while sent.recv_many(&mut frames, FRAMES_AT_ONCE).await > 0 {
                // Answers that the server sent before it stopped reading are still valid, so only
                // the reading task ends the lane.
                if sender.send_all(std::mem::take(&mut frames)).await.is_err() {
                    return;
                }
            }
            let _ = sender.finish().await;
        });
        lane.tasks.spawn(async move {
            while let Some(answers) = receive_some(&mut receiver).await.transpose() {
                let is_last = answers.is_err();
                let told = came.send(answers.map_err(|error| error.to_string())).await;
                if is_last || told.is_err() {
                    return;
                }
            }
        });
        lane
    }
}

/// The queue for received frames.
pub(super) type Answers = mpsc::Sender<Result<VecDeque<Vec<u8>>, String>>;

/// The next frame and those that arrived with it.
async fn receive_some(
    receiver: &mut transport::LaneReceiver,
) -> Result<Option<VecDeque<Vec<u8>>>, transport::TransportError> {
    let Some(first) = receiver.receive().await? else { return Ok(None) };
    let mut frames = VecDeque::from([first]);
    // An error is returned again by the next call, after the complete frames.
    while let Ok(Some(frame)) = receiver.take_ready() {
        frames.push_back(frame);
    }
    Ok(Some(frames))
}

/// Connects over QUIC.
#[derive(Debug)]
pub(super) struct Quic {
    pub(super) endpoint: transport::Endpoint,
    /// The folder with the certificates.
    pub(super) tls_folder: Option<PathBuf>,
}

impl Dial for Quic {
    fn connect<'a>(&'a self, address: &'a str) -> Wait<'a, Result<Arc<dyn Link>, NoLink>> {
        Box::pin(async move {
            if let Some(folder) = &self.tls_folder {
                // The certificates of a long-running client may have been renewed. Incomplete ones
                // are read next time.
                let _renewed = self.endpoint.renew(folder.clone()).await;
            }
            let connection = self.endpoint.connect_server(address).await.map_err(|error| {
                use transport::TransportError::{Connect, NotLoopback, UnknownName, Untrusted};
                let cause = match &error {
                    UnknownName(_) => Cause::UnknownName,
                    // With certificates, a refusal may be temporary: either side may be about to
                    // renew them.
                    NotLoopback(_) | Untrusted(_) if self.tls_folder.is_none() => Cause::Refused,
                    _ => Cause::Temporary,
                };
                let text = match error {
                    UnknownName(_) => "this name does not exist".to_owned(),
                    // The caller names the address.
                    Connect { address: tried, reason } if tried == address => reason,
                    error => error.to_string(),
                };
                NoLink { text, cause }
            })?;
            Ok(Arc::new(connection) as Arc<dyn Link>)
        })
    }

    fn has_others(&self, address: &str) -> bool {
        self.endpoint.has_several(address)
    }

    fn close(&self) -> Wait<'_, ()> {
        Box::pin(self.endpoint.close())
    }
}

impl Link for ClientConnection {
    fn open(&self) -> Wait<'_, Result<Lane, String>> {
        Box::pin(async move {
            let lane = ClientConnection::open(self).await.map_err(|error| error.to_string())?;
            Ok(Lane::over(lane))
        })
    }

    fn version(&self) -> u8 {
        ClientConnection::version(self)
    }
}
