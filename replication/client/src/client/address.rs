//! Checks the form of server addresses, so that a mistyped one fails at once. No I/O.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// The default port of a server.
const DEFAULT_PORT: u16 = 7400;

/// Checks that an address has the form `host:port`.
///
/// # Errors
/// A message that describes the mistake and suggests a valid address.
pub(super) fn check(address: &str) -> Result<(), String> {
    if is_valid(address) {
        return Ok(());
    }
    let Some((scheme, rest)) = address.split_once("://") else {
        let advice = suggest_address(address);
        return Err(format!("`{address}` is not of the form host:port: write {advice}"));
    };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    if scheme.starts_with("http")
        && is_valid(authority)
        && let Some((host, port)) = authority.rsplit_once(':')
        && port.parse::<u16>() != Ok(DEFAULT_PORT)
    {
        return Err(format!(
            "`{address}` is a URL, but this client does not use the HTTP port: write the server's \
             `listen` address, by default `{host}:{DEFAULT_PORT}`"
        ));
    }
    Err(format!("`{address}` is a URL: write {}", suggest_address(authority)))
}

fn is_valid(address: &str) -> bool {
    if let Ok(address) = address.parse::<SocketAddr>() {
        return address.port() > 0;
    }
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    // The resolver also accepts IPv6 addresses without brackets, and with an interface:
    // `fe80::1%eth0`.
    let ip = host.trim_matches(['[', ']']).split('%').next().unwrap_or_default();
    let is_host = !host.is_empty() && (!host.contains(':') || ip.parse::<Ipv6Addr>().is_ok());
    is_host && port.parse::<u16>().is_ok_and(|port| port > 0)
}

/// The valid address that the user probably meant, or an example, for an error message.
fn suggest_address(input: &str) -> String {
    if is_valid(input) {
        return format!("`{input}`");
    }
    let with_port = match input.parse::<IpAddr>() {
        Ok(ip) => SocketAddr::new(ip, DEFAULT_PORT).to_string(),
        Err(_) => format!("{input}:{DEFAULT_PORT}"),
    };
    if is_valid(&with_port) {
        format!("`{with_port}`")
    } else {
        format!("for example 127.0.0.1:{DEFAULT_PORT}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_says_what_to_write() {
        for (address, advice) in [
            ("http://127.0.0.1:7400", "a URL: write `127.0.0.1:7400`"),
            ("http://127.0.0.1:7480", "by default `127.0.0.1:7400`"),
            ("https://[::1]:8443/", "by default `[::1]:7400`"),
            ("quic://log.example:7401/status?x", "a URL: write `log.example:7401`"),
            ("quic://log.example", "a URL: write `log.example:7400`"),
            ("http://", "a URL: write for example 127.0.0.1:7400"),
            ("localhost", "host:port: write `localhost:7400`"),
            ("::1", "host:port: write `[::1]:7400`"),
            ("", "host:port: write for example 127.0.0.1:7400"),
            ("127.0.0.1:0", "host:port: write for example 127.0.0.1:7400"),
            ("localhost:70000", "host:port: write for example 127.0.0.1:7400"),
            ("a:1,b:2", "host:port: write for example 127.0.0.1:7400"),
        ] {
            let error = check(address).expect_err(address);
            assert!(error.ends_with(advice), "{error}");
        }
    }

    #[test]
    fn valid_addresses_are_accepted() {
        for address in [
            "127.0.0.1:7400",
            "localhost:1",
            "log-1.example:65535",
            "[::1]:7",
            "::1:7400",
            "fe80::1%eth0:7400",
        ] {
            assert_eq!(check(address), Ok(()), "{address}");
        }
    }
}
