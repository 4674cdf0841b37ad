//! Chooses the address on which a node listens for other nodes and clients.
//!
//! An IP address is used as given. A host name may not resolve to a local address, for example if
//! its DNS record appears only once the node is ready, points to a router, or is stale. The node
//! then listens on all addresses. That works because peers and clients resolve the name themselves.
//!
//! Invariants
//!  ADDRESS-1. A node starts, whatever its own name resolves to.
//!             Test: `a_name_leads_to_an_address_of_this_machine`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::exit::{Context, Failure};

/// The longest that an unresponsive name server can delay startup.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Resolves the address of a server without certificates, which accepts only clients on this
/// machine. Prefers IPv4.
pub(super) fn resolve_loopback(address: &str) -> Result<SocketAddr, Failure> {
    let flag = format!("--listen {address}");
    let candidates = address.to_socket_addrs().context(&flag)?;
    // `false` sorts before `true`, so an IPv4 address is the minimum.
    let Some(listen) = candidates.min_by_key(SocketAddr::is_ipv6) else {
        return Err(format!("{flag}: the host name does not resolve to an IP address").into());
    };
    if !listen.ip().to_canonical().is_loopback() {
        let text = format!(
            "cannot listen on {listen} without certificates, because other machines can reach \
             that address: add --tls-dir DIR (`cairnlog cert create` creates certificates for \
             testing)"
        );
        return Err(text.into());
    }
    Ok(listen)
}

/// Chooses the address for `host:port` of a server with certificates. Also returns a warning if
/// the node listens on all addresses because `host` has no address on this machine.
pub(super) async fn choose(address: &str) -> (SocketAddr, Option<String>) {
    if let Ok(address) = address.parse() {
        return (address, None);
    }
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let wildcard = wildcard_address(port.parse().unwrap_or_default());

    match resolve_local(address).await {
        // Many systems resolve their own host name to a loopback address, which other machines
        // cannot reach.
        Ok(local) if local.ip().is_loopback() && is_own_host_name(host) => (wildcard, None),
        Ok(local) => (local, None),
        Err(reason) => {
            let warning = format!(
                "this node's host name {host} does not resolve to a local address ({reason}), so \
                 the node listens on all addresses. To choose one, use --listen"
            );
            (wildcard, Some(warning))
        }
    }
}

/// Resolves `host:port` to an address of this machine. The error explains why there is none.
async fn resolve_local(address: &str) -> Result<SocketAddr, String> {
    let candidates: Vec<SocketAddr> = match timeout(LOOKUP_TIMEOUT, lookup_host(address)).await {
        Ok(Ok(candidates)) => candidates.collect(),
        Ok(Err(error)) => return Err(error.to_string()),
        Err(_elapsed) => return Err("the DNS lookup timed out".to_owned()),
    };
    best_local(&candidates, is_local).ok_or_else(|| "it resolves only to other machines".to_owned())
}

/// Picks a local address, preferring non-loopback addresses, and then IPv4.
fn best_local(candidates: &[SocketAddr], is_local: impl Fn(IpAddr) -> bool) -> Option<SocketAddr> {
    let local = candidates.iter().copied().filter(|address| is_local(address.ip()));
    // `false` sorts before `true`.
    local.min_by_key(|address| (address.ip().is_loopback(), address.is_ipv6()))
}

/// Whether the address belongs to this machine, which is tested by binding a socket to it.
fn is_local(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// The address that stands for all addresses of this machine: `::`, or `0.0.0.0` without IPv6.
fn wildcard_address(port: u16) -> SocketAddr {
    let ipv6 = IpAddr::from(Ipv6Addr::UNSPECIFIED);
    let ip = if is_local(ipv6) { ipv6 } else { Ipv4Addr::UNSPECIFIED.into() };
    SocketAddr::new(ip, port)
}

/// Whether `name` is the host name of this machine, ignoring the domain. `localhost` does not
/// count.
fn is_own_host_name(name: &str) -> bool {
    let uname = rustix::system::uname();
    let own_name = uname.nodename().to_string_lossy();
    let label = first_label(name);
    label == first_label(&own_name) && label != "localhost"
}

fn first_label(name: &str) -> String {
    name.split('.').next().unwrap_or_default().to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// ADDRESS-1.
    #[test]
    fn a_name_leads_to_an_address_of_this_machine() {
        let here = ["10.0.0.2", "fd00::2", "127.0.0.1", "127.0.1.1"];
        let chosen = |found: &[&str]| {
            let addresses = found.iter().map(|ip| SocketAddr::new(ip.parse().unwrap(), 7));
            let found: Vec<SocketAddr> = addresses.collect();
            let address = best_local(&found, |ip| here.contains(&&*ip.to_string()));
            address.map(|address| address.ip().to_string())
        };
        // One name for all nodes, as some orchestrators have it.
        assert_eq!(chosen(&["10.0.0.1", "10.0.0.2", "10.0.0.3"]).unwrap(), "10.0.0.2");
        assert_eq!(chosen(&["fd00::2", "10.0.0.2"]).unwrap(), "10.0.0.2");
        assert_eq!(chosen(&["10.0.0.1", "fd00::2"]).unwrap(), "fd00::2");
        assert_eq!(chosen(&["127.0.1.1", "fd00::2"]).unwrap(), "fd00::2");
        assert_eq!(chosen(&["127.0.0.1"]).unwrap(), "127.0.0.1");
        assert_eq!(chosen(&["10.0.0.9"]), None, "the address of an earlier start");
        assert_eq!(chosen(&[]), None, "the name is not known yet");
    }

    /// Debian, for example, has 127.0.1.1 for the host name in `/etc/hosts`.
    #[tokio::test]
    async fn the_own_name_is_no_loopback() {
        let own = rustix::system::uname().nodename().to_string_lossy().into_owned();
        if !own.starts_with("localhost") {
            assert!(is_own_host_name(&own) && is_own_host_name(&format!("{own}.example.org")));
            let (address, _) = choose(&format!("{own}:7400")).await;
            assert!(!address.ip().is_loopback() && address.port() == 7400, "{address}");
        }
        assert!(!is_own_host_name(&format!("{own}2")) && !is_own_host_name("localhost"));
        for (address, expected) in [
            ("127.0.0.1:7400", "127.0.0.1:7400"),
            ("localhost:7400", "127.0.0.1:7400"),
            ("[::1]:7400", "[::1]:7400"),
        ] {
            assert_eq!(choose(address).await, (expected.parse().unwrap(), None));
        }
        // Too long for a name, so no name server is asked.
        let (address, warning) = choose(&format!("{}:7400", "x".repeat(64))).await;
        assert!(address.ip().is_unspecified() && address.port() == 7400, "{address}");
        assert!(warning.unwrap().contains("use --listen"));
    }
}
