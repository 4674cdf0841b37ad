//! A range of IP addresses whose clients a server trusts like the programs on its own machine.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use thiserror::Error;

/// The length of the prefix `::ffff:0:0/96`, which contains the IPv4-mapped IPv6 addresses.
const IPV4_MAPPED_PREFIX_BITS: u8 = 96;

/// A network for [`AccessPolicy::trusting`](super::AccessPolicy::trusting), parsed from CIDR
/// notation or from a single address.
///
/// An IPv4-mapped address, such as `::ffff:10.0.0.1`, always stands for its IPv4 address.
///
/// ```
/// use cairnlog_replication::frontend::TrustedNetwork;
///
/// let network: TrustedNetwork = "172.16.0.0/12".parse()?;
/// assert!(network.contains("172.17.0.2".parse()?));
/// assert!("0.0.0.0/0".parse::<TrustedNetwork>().is_err());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrustedNetwork(IpNet);

impl TrustedNetwork {
    /// Whether `address` is in this network.
    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

impl FromStr for TrustedNetwork {
    type Err = InvalidNetwork;

    fn from_str(text: &str) -> Result<TrustedNetwork, InvalidNetwork> {
        let network = to_canonical(parse_cidr(text.trim())?);
        // Copied from a listen address or a firewall rule, this would open the server to everyone.
        if network.prefix_len() == 0 {
            return Err(InvalidNetwork(format!(
                "{network} contains every address, so it would trust the whole Internet: specify \
                 the network of your clients, for example 172.16.0.0/12"
            )));
        }
        // The address of one machine with the wrong length would trust more than was intended.
        let address = network.addr();
        if address != network.network() {
            return Err(InvalidNetwork(format!(
                "{network} has host bits set: write {} for the network, or {address} for this \
                 address alone",
                network.trunc()
            )));
        }
        Ok(TrustedNetwork(network))
    }
}

impl fmt::Display for TrustedNetwork {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// Why a text is not a [`TrustedNetwork`].
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct InvalidNetwork(String);

/// Parses the two parts separately, because the error of `IpNet`'s parser does not report which
/// part is wrong.
fn parse_cidr(text: &str) -> Result<IpNet, InvalidNetwork> {
    let (address, length) = match text.split_once('/') {
        Some((address, length)) => (address, Some(length)),
        None => (text, None),
    };
    let address: IpAddr = address.parse().map_err(|_| {
        InvalidNetwork(format!(
            "{address:?} is not an IP address: write a network as 172.16.0.0/12 or fd00::/8"
        ))
    })?;

    let single_address = IpNet::from(address);
    let Some(length) = length else { return Ok(single_address) };
    let network = length.parse().ok().and_then(|bits| IpNet::new(address, bits).ok());
    network.ok_or_else(|| {
        InvalidNetwork(format!(
            "the prefix length {length:?} is not a number from 1 to {}",
            single_address.max_prefix_len()
        ))
    })
}

/// Converts a network of IPv4-mapped addresses to IPv4. Other networks stay as they are.
fn to_canonical(network: IpNet) -> IpNet {
    let address = network.addr().to_canonical();
    match network.prefix_len().checked_sub(IPV4_MAPPED_PREFIX_BITS) {
        Some(bits) if address.is_ipv4() => IpNet::new(address, bits).unwrap_or(network),
        _ => network,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_contains_only_its_addresses() {
        for (network, inside, outside) in [
            ("172.16.0.0/12", "172.16.0.0", "172.15.255.255"),
            ("172.16.0.0/12", "172.31.255.255", "172.32.0.0"),
            ("172.16.0.0/12", "::ffff:172.17.0.2", "::172.17.0.2"),
            ("::ffff:172.16.0.0/108", "172.17.0.2", "172.32.0.0"),
            (" 10.0.0.7 ", "10.0.0.7", "10.0.0.6"),
            ("fd00::/8", "fd12::1", "fe80::1"),
            ("fd00::7", "fd00::7", "fd00::6"),
            ("::/1", "2001:db8::1", "::ffff:10.0.0.1"),
        ] {
            let network: TrustedNetwork = network.parse().unwrap();
            assert!(network.contains(inside.parse().unwrap()), "{network} {inside}");
            assert!(!network.contains(outside.parse().unwrap()), "{network} {outside}");
        }
    }

    #[test]
    fn an_error_reports_the_cause() {
        for (text, cause) in [
            ("", "\"\" is not an IP address"),
            ("backend", "\"backend\" is not an IP address"),
            ("172.16/12", "\"172.16\" is not an IP address"),
            ("010.0.0.0/8", "\"010.0.0.0\" is not an IP address"),
            ("10.0.0.0/33", "\"33\" is not a number from 1 to 32"),
            ("fd00::/129", "\"129\" is not a number from 1 to 128"),
            ("10.0.0.0/", "\"\" is not a number"),
            ("10.0.0.0/255.0.0.0", "\"255.0.0.0\" is not a number"),
            ("172.17.0.2/16", "write 172.17.0.0/16 for the network, or 172.17.0.2 for"),
            ("0.0.0.0/0", "contains every address"),
            ("10.0.0.0/0", "contains every address"),
            ("::/0", "contains every address"),
            ("::ffff:0:0/96", "contains every address"),
        ] {
            let error = text.parse::<TrustedNetwork>().unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
