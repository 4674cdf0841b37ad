//! Finds the Unix user to whom a UDP socket of this machine belongs, by reading `/proc/net/udp` and
//! `/proc/net/udp6` on Linux. It is the equivalent of `SO_PEERCRED`, which UDP lacks.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

const ROOT: u32 = 0;

/// A line of `/proc/net/udp` or `/proc/net/udp6`.
#[derive(Debug, PartialEq, Eq)]
struct Socket {
    ip: IpAddr,
    port: u16,
    user: u32,
}

/// The UDP sockets in the network namespace of this process.
#[derive(Debug)]
pub(super) struct SocketUsers {
    sockets: Vec<Socket>,
}

impl SocketUsers {
    pub(super) fn read() -> io::Result<SocketUsers> {
        let ipv4 = fs::read_to_string("/proc/net/udp")?;
        let ipv6 = match fs::read_to_string("/proc/net/udp6") {
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            result => result?,
        };
        // `parse_line` rejects the header line of each file, which skips it.
        let sockets = ipv4.lines().chain(ipv6.lines()).filter_map(parse_line).collect();
        Ok(SocketUsers { sockets })
    }

    /// The user of the socket that is bound to exactly this address, as that of a node is.
    pub(super) fn user_of_node(&self, address: SocketAddr) -> Option<u32> {
        self.only_user(address.port(), |ip| ip == address.ip().to_canonical())
    }

    /// Whether both addresses are those of sockets of one user.
    pub(super) fn have_same_user(&self, own: SocketAddr, node: SocketAddr) -> bool {
        self.user_of_node(own).is_some_and(|user| self.user_of_node(node) == Some(user))
    }

    /// Whether a client, whose socket may be bound to all addresses, runs as root or as the user of
    /// the socket `own`.
    pub(super) fn is_owner_or_root(&self, own: SocketAddr, client: SocketAddr) -> bool {
        let may_send = |ip: IpAddr| ip.is_unspecified() || ip == client.ip().to_canonical();
        let user = self.only_user(client.port(), may_send);
        user.is_some_and(|user| user == ROOT || self.user_of_node(own) == Some(user))
    }

    /// The user who owns the sockets on `port` whose address satisfies `has_ip`. `None` if no such
    /// socket exists, or if several users have one.
    fn only_user(&self, port: u16, has_ip: impl Fn(IpAddr) -> bool) -> Option<u32> {
        let mut found = self.sockets.iter().filter(|one| one.port == port && has_ip(one.ip));
        let user = found.next()?.user;
        found.all(|other| other.user == user).then_some(user)
    }
}

/// The second field is the local address, and the eighth is the user.
fn parse_line(line: &str) -> Option<Socket> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (ip, port) = fields.get(1)?.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    Some(Socket { ip: parse_ip(ip)?, port, user: fields.get(7)?.parse().ok()? })
}

/// The kernel prints each four bytes of an address as a number in the byte order of the machine.
#[expect(clippy::host_endian_bytes, reason = "the kernel prints numbers of this machine")]
fn parse_ip(digits: &str) -> Option<IpAddr> {
    let mut bytes = Vec::new();
    for start in (0..digits.len()).step_by(8) {
        let word = u32::from_str_radix(digits.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    if let Ok(ipv4) = <[u8; 4]>::try_from(bytes.as_slice()) {
        return Some(Ipv4Addr::from(ipv4).into());
    }
    Some(Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical())
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    #[test]
    fn sockets_are_told_apart_by_their_users() {
        let line = |address: &str, user: u32| {
            let text = format!("12: {address} 00000000:0000 07 0:0 00:0 00000000 {user} 0 77 2");
            parse_line(&text).unwrap()
        };
        let sockets = vec![
            line("0100007F:0001", 1000),
            line("00000000000000000000000001000000:0002", 1000),
            line("0000000000000000FFFF00000100007F:0003", 1000),
            line("0200007F:0001", 1001),
            line("00000000000000000000000000000000:0004", 0),
            line("00000000:0005", 1000),
            line("0100007F:0006", 1000),
            line("0100007F:0006", 1001),
        ];
        let users = SocketUsers { sockets };
        let own = "127.0.0.1:1".parse().unwrap();
        for (address, is_node, is_owner) in [
            ("[::1]:2", true, true),
            ("127.0.0.1:3", true, true),
            ("127.0.0.2:1", false, false),
            ("127.0.0.1:4", false, true),
            ("127.0.0.1:5", false, true),
            ("127.0.0.1:6", false, false),
            ("127.0.0.1:7", false, false),
        ] {
            let address = address.parse().unwrap();
            assert_eq!(users.have_same_user(own, address), is_node, "{address}");
            assert_eq!(users.is_owner_or_root(own, address), is_owner, "{address}");
        }
        assert_eq!(parse_line("sl local_address rem_address st tx rx tr when retrnsmt uid"), None);
    }
}
