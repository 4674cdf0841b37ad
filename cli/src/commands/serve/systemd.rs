//! Notifies systemd of the state of the server, for a service with `Type=notify`.
//!
//! A notification is a datagram to the socket in `NOTIFY_SOCKET`. Errors are ignored, because the
//! server also works without systemd. The crate `sd-notify` does not reach abstract sockets, and
//! blocks while the receiver is full.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// How often to call [`extend_timeout`] while the server starts.
pub(super) const EXTEND_INTERVAL: Duration = Duration::from_secs(10);

pub(super) fn notify_ready() {
    notify("READY=1");
}

pub(super) fn notify_stopping() {
    notify("STOPPING=1");
}

/// Extends the time limit for a start or a stop by a minute. Otherwise systemd kills a server whose
/// recovery takes longer than `TimeoutStartSec`.
pub(super) fn extend_timeout() {
    notify("EXTEND_TIMEOUT_USEC=60000000");
}

fn notify(message: &str) {
    if let Some(socket_name) = std::env::var_os("NOTIFY_SOCKET") {
        let _ = send(&socket_name, message);
    }
}

fn send(socket_name: &OsStr, message: &str) -> io::Result<usize> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to_addr(message.as_bytes(), &address_of(socket_name)?)
}

/// Converts a socket name to an address. The name is a path or, on Linux, an abstract socket name
/// with a leading `@`.
fn address_of(socket_name: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(abstract_name) = socket_name.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(abstract_name);
    }
    SocketAddr::from_pathname(socket_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_kinds_of_names_are_heard() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        let mut names = vec![path.into_os_string()];
        if cfg!(target_os = "linux") {
            names.push(format!("@cairnlog-test-{}", std::process::id()).into());
        }
        for name in names {
            let heard = UnixDatagram::bind_addr(&address_of(&name).unwrap()).unwrap();
            send(&name, "READY=1").unwrap();
            let mut buffer = [0; 64];
            let length = heard.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..length], b"READY=1");
        }
        assert!(send(OsStr::new("/nonexistent/socket"), "READY=1").is_err());
    }
}
