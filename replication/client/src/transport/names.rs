//! A DNS cache for callers that connect often and have a short timeout for each attempt.
//!
//! If a name server is down, a lookup takes seconds. So the lookup continues in the background when
//! the caller stops waiting, and the next call uses its result.
//!
//! Invariants
//!  RESOLVER-1. A caller waits more than 100 ms for a lookup only if no address is cached.
//!      Test: `a_response_that_came_late_is_had_next_time`.
//!  RESOLVER-2. Every address of a name is eventually tried. Test: `each_address_has_its_turn`.
//!  RESOLVER-3. A failure of the resolver is not mistaken for a name that does not exist.
//!      Test: `only_the_resolver_knows_a_name`.
//!
//! Bounds: one lookup at a time for each name, and one name for each configured node or server.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dns_lookup::{AddrInfoHints, LookupError, LookupErrorKind, SockType, getaddrinfo};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

/// How long to wait for a new lookup before falling back to cached addresses.
const REFRESH_WAIT_MAX: Duration = Duration::from_millis(100);
/// An address that did not respond is tried after the others for this long.
const UNRESPONSIVE_PENALTY: Duration = Duration::from_secs(10);

/// Why no address was found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The resolver knows that the name does not exist, or has no address.
    #[error("the host name does not exist")]
    Unknown,
    /// The lookup failed or took too long. The next one may succeed.
    #[error("{0}")]
    Failed(String),
}

/// A cache of resolved names, which also remembers which addresses respond.
#[derive(Debug, Default)]
pub struct Names {
    known: Mutex<HashMap<String, Arc<CacheEntry>>>,
}

#[derive(Debug, Default)]
struct CacheEntry {
    is_lookup_running: AtomicBool,
    found: watch::Sender<Resolution>,
}

#[derive(Debug, Default)]
struct Resolution {
    addresses: Vec<SocketAddr>,
    /// Why the last lookup failed.
    failure: Option<NameError>,
    last_responder: Option<SocketAddr>,
    /// When each address that did not respond was tried.
    unresponsive_since: HashMap<SocketAddr, Instant>,
}

impl Resolution {
    /// The addresses in the order to try: first those without a recent failure, and of these IPv4
    /// before IPv6. Within these groups, the order is round-robin, starting after the address that
    /// responded last.
    fn in_connect_order(&self) -> Vec<SocketAddr> {
        let mut addresses = self.addresses.clone();
        if let Some(index) =
            addresses.iter().position(|address| Some(*address) == self.last_responder)
        {
            addresses.rotate_left(index + 1);
        }
        let is_unresponsive = |address: &SocketAddr| {
            self.unresponsive_since
                .get(address)
                .is_some_and(|since| since.elapsed() < UNRESPONSIVE_PENALTY)
        };
        // IPv4 first: many servers listen on IPv4 only, and a closed IPv6 port may give no
        // response.
        addresses.sort_by_key(|address| (is_unresponsive(address), address.is_ipv6()));
        addresses
    }
}

impl Names {
    /// The addresses of `host:port`, possibly from an earlier lookup.
    ///
    /// # Errors
    /// The name has no address, or the lookup takes too long. The next call may succeed.
    pub async fn find(&self, address: &str, wait: Duration) -> Result<Vec<SocketAddr>, NameError> {
        if let Ok(address) = address.parse() {
            return Ok(vec![address]);
        }
        let name = address.to_owned();
        let lookup = async move {
            let found = spawn_blocking(move || look_up(&name)).await;
            found.unwrap_or_else(|error| Err(NameError::Failed(error.to_string())))
        };
        self.find_with_lookup(address, wait, lookup).await
    }

    /// Records that `target`, one of the addresses that `address` resolves to, has not responded
    /// yet.
    pub(crate) fn mark_unresponsive(&self, address: &str, target: SocketAddr) {
        self.update_without_notifying(address, |found| {
            found.unresponsive_since.insert(target, Instant::now());
        });
    }

    /// Records that `target`, one of the addresses that `address` resolves to, has responded.
    pub(crate) fn mark_responsive(&self, address: &str, target: SocketAddr) {
        self.update_without_notifying(address, |found| {
            found.unresponsive_since.remove(&target);
            found.last_responder = Some(target);
        });
    }

    /// Updates the cache entry of a name, without waking the callers that wait for a lookup.
    fn update_without_notifying(&self, address: &str, update: impl FnOnce(&mut Resolution)) {
        self.name(address).found.send_if_modified(|found| {
            update(found);
            false
        });
    }

    /// Whether `host:port` is known to have several addresses.
    pub(crate) fn has_several_addresses(&self, address: &str) -> bool {
        self.name(address).found.borrow().addresses.len() > 1
    }

    /// The cache entry of `host:port`, created on first use.
    fn name(&self, address: &str) -> Arc<CacheEntry> {
        let mut known = self.known.lock();
        Arc::clone(known.entry(address.to_owned()).or_default())
    }

    /// Spawns `lookup` unless one is running, and waits for its result: up to `wait`, or only
    /// briefly if addresses are cached.
    async fn find_with_lookup(
        &self,
        address: &str,
        wait: Duration,
        lookup: impl Future<Output = Result<Vec<SocketAddr>, NameError>> + Send + 'static,
    ) -> Result<Vec<SocketAddr>, NameError> {
        let name = self.name(address);
        let mut found = name.found.subscribe();
        if !name.is_lookup_running.swap(true, Ordering::SeqCst) {
            tokio::spawn(async move {
                let result = lookup.await;
                // The flag is cleared first, so that a caller that finds the lookup running is sure
                // to get its result.
                name.is_lookup_running.store(false, Ordering::SeqCst);
                name.found.send_modify(|found| match result {
                    Ok(addresses) => {
                        found.addresses = addresses;
                        found.failure = None;
                    }
                    Err(error) => found.failure = Some(error),
                });
            });
        }

        let has_addresses = !found.borrow().addresses.is_empty();
        let wait = if has_addresses { REFRESH_WAIT_MAX } else { wait };
        let has_timed_out = timeout(wait, found.changed()).await.is_err();

        let found = found.borrow();
        if !found.addresses.is_empty() {
            Ok(found.in_connect_order())
        } else if has_timed_out {
            Err(NameError::Failed("the lookup of the host name timed out".to_owned()))
        } else {
            Err(found.failure.clone().unwrap_or(NameError::Unknown))
        }
    }
}

impl From<LookupError> for NameError {
    fn from(error: LookupError) -> NameError {
        match error.kind() {
            LookupErrorKind::NoName | LookupErrorKind::NoData => NameError::Unknown,
            _ => NameError::Failed(std::io::Error::from(error).to_string()),
        }
    }
}

/// Queries the system's resolver. This call blocks.
fn look_up(address: &str) -> Result<Vec<SocketAddr>, NameError> {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let port =
        port.parse().map_err(|_| NameError::Failed("the address has no valid port".to_owned()))?;
    let hints = AddrInfoHints { socktype: SockType::DGram.into(), ..AddrInfoHints::default() };

    let mut addresses = Vec::new();
    for info in getaddrinfo(Some(host), None, Some(hints))? {
        let mut address = info.map_err(|error| NameError::Failed(error.to_string()))?.sockaddr;
        address.set_port(port);
        addresses.push(address);
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const WAIT: Duration = Duration::from_secs(2);

    #[tokio::test(start_paused = true)]
    async fn a_response_that_came_late_is_had_next_time() {
        let names = Names::default();
        let address: SocketAddr = "10.0.0.1:7".parse().expect("an address");
        let failed = |text: &str| Err(NameError::Failed(text.to_owned()));
        let find = |seconds, response: Result<Vec<SocketAddr>, NameError>| {
            names.find_with_lookup("node:7", WAIT, async move {
                sleep(Duration::from_secs(seconds)).await;
                response
            })
        };
        assert!(find(5, Ok(vec![address])).await.is_err(), "the caller has stopped waiting");
        assert!(find(0, failed("asked twice")).await.is_err(), "it is on its way");
        assert_eq!(find(0, failed("asked twice")).await, Ok(vec![address]));
        let asked = Instant::now();
        assert_eq!(find(9, Ok(Vec::new())).await, Ok(vec![address]), "as it was");
        assert!(asked.elapsed() <= REFRESH_WAIT_MAX);
        let none = names.find_with_lookup("none:7", WAIT, async { Err(NameError::Unknown) });
        assert_eq!(none.await, Err(NameError::Unknown));
    }

    #[test]
    fn only_the_resolver_knows_a_name() {
        // `EAI_NONAME`, and `EAI_AGAIN`.
        assert_eq!(NameError::from(LookupError::new(-2)), NameError::Unknown);
        assert!(matches!(NameError::from(LookupError::new(-3)), NameError::Failed(_)));
    }

    #[tokio::test]
    async fn the_system_knows_its_own_name() {
        let found = Names::default().find("localhost:7", WAIT).await.expect("it is in /etc/hosts");
        assert!(found.iter().all(|at| at.ip().is_loopback() && at.port() == 7), "{found:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn each_address_has_its_turn() {
        let names = Names::default();
        let all: [SocketAddr; 3] =
            ["10.0.0.1:7", "10.0.0.2:7", "10.0.0.3:7"].map(|a| a.parse().expect("an address"));
        assert!(!names.has_several_addresses("nodes:7"));
        for first in [0, 1, 2, 0] {
            let found =
                names.find_with_lookup("nodes:7", WAIT, async move { Ok(all.to_vec()) }).await;
            let next = found.expect("it has addresses")[0];
            assert_eq!(next, all[first]);
            names.mark_responsive("nodes:7", next);
        }
        names.mark_unresponsive("nodes:7", all[1]);
        let found = names.find_with_lookup("nodes:7", WAIT, async move { Ok(all.to_vec()) }).await;
        assert_eq!(found, Ok(vec![all[2], all[0], all[1]]), "one was called in vain");
        assert!(names.has_several_addresses("nodes:7"));
    }
}
