//! Advice for a user whose server does not respond. UDP refuses no connection, so a wrong port
//! looks like a server that is still starting.

use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::Once;
use std::time::Duration;

use tokio::time::timeout;

use crate::args::DEFAULT_ADDRESS;
use crate::output::print_message;

/// Which address a command needs, and where to specify it.
pub(super) const RIGHT_ADDRESS: &str = "set --server or CAIRNLOG_SERVER to the server's --listen \
    address (UDP, usually port 7400), not to that for Kafka (9092) or HTTP (7480)";

/// The usual ports of the other protocols, with those of further nodes on the same machine.
const OTHER_PORTS: [(&str, RangeInclusive<u16>); 2] =
    [("Kafka", 9092..=9099), ("HTTP", 7480..=7489)];

/// The advice follows the client's report of a slow connection, which comes after 1 s.
const ADVICE_DELAY: Duration = Duration::from_millis(1200);

/// Awaits `connecting`, and prints advice if that is slow and a server has the port of another
/// protocol. The attempt continues, because `--listen` may have any port.
pub(super) async fn watch_ports<T>(servers: &[String], connecting: impl Future<Output = T>) -> T {
    // Some commands connect repeatedly, or to several servers.
    static ONCE: Once = Once::new();

    let mut connecting = pin!(connecting);
    if let Some(advice) = servers.iter().find_map(|server| for_port_of(server)) {
        if let Ok(result) = timeout(ADVICE_DELAY, connecting.as_mut()).await {
            return result;
        }
        ONCE.call_once(|| print_message(advice));
    }
    connecting.await
}

/// Prints advice for an address that the user has chosen, unless [`watch_ports`] has a better one.
pub(super) fn print_for_slow(server: &str) {
    if server == DEFAULT_ADDRESS {
        print_message(format_args!(
            "{server} is the default address. If the server runs elsewhere, {RIGHT_ADDRESS}"
        ));
    } else if for_port_of(server).is_none() {
        print_for_wrong_address();
    }
}

pub(in crate::commands) fn print_for_wrong_address() {
    static ONCE: Once = Once::new();

    ONCE.call_once(|| print_message(format_args!("if the address is wrong, {RIGHT_ADDRESS}")));
}

fn for_port_of(server: &str) -> Option<String> {
    let port: u16 = server.rsplit_once(':')?.1.parse().ok()?;
    let (protocol, _) = OTHER_PORTS.iter().find(|(_, ports)| ports.contains(&port))?;
    Some(format!("port {port} is usually for {protocol} clients: {RIGHT_ADDRESS}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_ports_of_other_protocols_get_advice() {
        assert!(for_port_of("a:9092").unwrap().starts_with("port 9092 is usually for Kafka"));
        assert!(for_port_of("[::1]:7481").unwrap().starts_with("port 7481 is usually for HTTP"));
        for server in ["a:7400", "a:19092", "9092", "a:", ""] {
            assert_eq!(for_port_of(server), None);
        }
    }
}
