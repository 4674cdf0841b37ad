//! Receives signals together with the process that has sent them.
//!
//! On Linux, `siginfo_t` is a union, which signal-hook decodes in C. On macOS it has plain fields.

use std::io;

use rustix::process::Pid;
#[cfg(target_os = "linux")]
use signal_hook::iterator::exfiltrator::WithOrigin as WithSender;
#[cfg(not(target_os = "linux"))]
use signal_hook::iterator::exfiltrator::WithRawSiginfo as WithSender;
use signal_hook::iterator::{Pending, SignalsInfo};

type SignalInfo = <Pending<WithSender> as Iterator>::Item;

pub(super) struct Received {
    pub(super) signal: i32,
    /// `None` if the kernel has sent the signal.
    pub(super) sender: Option<Pid>,
}

impl Received {
    #[cfg(target_os = "linux")]
    fn new(info: SignalInfo) -> Received {
        let sender = info.process.and_then(|process| Pid::from_raw(process.pid));
        Received { signal: info.signal, sender }
    }

    #[cfg(not(target_os = "linux"))]
    fn new(info: SignalInfo) -> Received {
        Received { signal: info.si_signo, sender: Pid::from_raw(info.si_pid.max(0)) }
    }
}

/// Handles a set of signals, and collects those that arrive.
pub(super) struct SignalWatch(SignalsInfo<WithSender>);

impl SignalWatch {
    pub(super) fn new(signals: impl IntoIterator<Item = i32>) -> io::Result<SignalWatch> {
        SignalsInfo::new(signals).map(SignalWatch)
    }

    /// The signals that have arrived since the last call.
    pub(super) fn pending(&mut self) -> impl Iterator<Item = Received> {
        self.0.pending().map(Received::new)
    }

    /// Like `pending`, but first waits for a signal. The result may be empty nevertheless.
    pub(super) fn wait(&mut self) -> impl Iterator<Item = Received> {
        self.0.wait().map(Received::new)
    }
}
