//! Opens the TCP ports of a server.

use std::io::{self, ErrorKind};

use cairnlog_server::retry_while_in_use;
use tokio::net::TcpListener;

/// Listens on `address`. Waits for it if a server that was just killed still has it.
pub(crate) async fn listen(address: &str) -> io::Result<TcpListener> {
    let is_in_use = |error: &io::Error| error.kind() == ErrorKind::AddrInUse;
    retry_while_in_use(|| TcpListener::bind(address), is_in_use).await
}
