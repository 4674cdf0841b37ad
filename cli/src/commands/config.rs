//! The configuration of a server, from the arguments of `serve`. `config` prints it as a
//! configuration file, or checks it.
//!
//! An IP address to listen on is taken as it is. Other nodes and clients may reach this node by a
//! name, and resolve it themselves. So the node needs no answer of a name server to start, and
//! listens on all addresses if the name leads to none of this machine: the name may appear only
//! when the node is ready, or belong to a router or an earlier start.
//!
//! Invariants
//!  C1. `serve` with only this file has the same configuration.
//!      test `config_is_what_serve_reads` in tests/cli.rs
//!  L1. A node starts, whatever its own name resolves to.
//!      test `a_name_leads_to_an_address_of_this_machine`

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
#[cfg(feature = "etcd")]
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "etcd")]
use cairnlog_replication::coordination::EtcdStore;
use cairnlog_replication::{ServerConfig, certificates_in};
use tokio::net::lookup_host;
use tokio::time::timeout;
use toml::Value;

use crate::args::{ConfigArgs, Coordination, ServeArgs, Setting, Switch, name_variables, settings};
use crate::exit::{Context, Failure};
use crate::http::tokens::Tokens;
use crate::output;

/// A name server that does not answer delays the start by this time.
const LOOKUP_MAX: Duration = Duration::from_secs(5);

pub(crate) fn run(args: &ConfigArgs) -> Result<(), Failure> {
    if args.question.is_some() {
        check(&args.serve)?;
        args.serve.token_file.as_deref().map(Tokens::read).transpose()?;
        return check_certificates(&args.serve);
    }
    let text = |setting: &Setting| format!("# {}\n{}\n", setting.help, line_of(setting));
    let texts: Vec<String> = settings(&args.serve)?.iter().map(text).collect();
    output::print(&texts.join("\n"))
}

/// The configuration, if `serve` accepts it. Changes nothing.
pub(super) fn check(args: &ServeArgs) -> Result<ServerConfig, Failure> {
    let checked = of(args).and_then(|config| {
        config.check().map_err(|error| error.to_string())?;
        Ok(config)
    });
    checked.map_err(|refusal| name_variables(refusal, args))
}

/// Refuses certificates that are not valid today. `serve` starts with them, and reports them: it
/// loads new ones while it runs.
fn check_certificates(args: &ServeArgs) -> Result<(), Failure> {
    for folder in [&args.tls_dir, &args.etcd_tls_dir].into_iter().flatten() {
        for certificate in certificates_in(folder).map_err(|error| error.to_string())? {
            let Some(warning) = certificate.warning() else { continue };
            let text = format!("{}: {warning}", folder.display());
            if certificate.is_own() && !certificate.is_valid() {
                return Err(text.into());
            }
            output::print_message(format_args!("warning: {text}"));
        }
    }
    Ok(())
}

/// Numbers, `true` and `false` stand without quotes.
fn value_of(text: &str) -> Value {
    let number = text.parse().ok().filter(|number: &i64| number.to_string() == text);
    let switch = text.parse().map(Value::Boolean);
    number.map(Value::Integer).or(switch.ok()).unwrap_or_else(|| Value::String(text.to_owned()))
}

fn line_of(Setting { key, values, is_list, source, .. }: &Setting) -> String {
    let mut texts: Vec<Value> = values.iter().map(|text| value_of(text)).collect();
    let value = match texts.pop() {
        None => return format!("# {key} ="),
        Some(last) if *is_list => Value::Array(texts.into_iter().chain([last]).collect()),
        Some(last) => last,
    };
    match *source {
        "" => format!("{key} = {value}"),
        source => format!("{key} = {value}  # from {source}"),
    }
}

fn of(args: &ServeArgs) -> Result<ServerConfig, Failure> {
    let mut config = ServerConfig::new(args.directory()?);
    config.node = args.node_id;
    config.build_commit = Some(env!("BUILD_COMMIT").to_owned()).filter(|commit| !commit.is_empty());
    config.peers = args.members()?;
    if args.tls_dir.is_none() {
        // Otherwise `choose_address` finds it at the start.
        config.listen = resolve_here(args.listen())?;
    }
    config.witness = args.witness;
    config.adopts = args.adopt;
    config.coordination = match args.coordination() {
        Coordination::Manual => cairnlog_replication::Coordination::Manual,
        Coordination::Quorum => cairnlog_replication::Coordination::Quorum,
        Coordination::Etcd => etcd_coordination(args)?,
    };
    config.tls_folder.clone_from(&args.tls_dir);
    config.backup.clone_from(&args.backup_to);
    let engine = &mut config.engine;
    *engine = args.limits.config();
    engine.undo_seconds = Some(args.undo_seconds);
    engine.pack = args.pack.is_on();
    if !args.reuse_files.is_on() {
        engine.spare_segments_max = 0;
    }
    // A flag that is not given leaves the default.
    set(&mut engine.scrub_bytes_per_second, args.scrub_bytes_per_second);
    set(&mut engine.scrub_interval_seconds, args.scrub_interval_seconds);
    set(&mut config.backup_interval, args.backup_interval_seconds.map(Duration::from_secs));
    set(&mut config.heartbeat_interval, args.heartbeat_ms.map(Duration::from_millis));
    config.degrade_after = args.degrade_after_ms.map(Duration::from_millis);
    set(&mut config.retain_for_followers_bytes, args.retain_for_followers_bytes);
    set(&mut config.window_bytes, args.window_bytes);
    set(&mut config.client_memory_bytes, args.client_memory_bytes);
    set(&mut config.bandwidth_bytes_per_second, args.bandwidth_bytes_per_second);
    set(&mut config.round_trip, args.round_trip_ms.map(Duration::from_millis));
    set(&mut config.gso, args.gso.map(Switch::is_on));
    Ok(config)
}

fn set<T>(setting: &mut T, given: Option<T>) {
    if let Some(given) = given {
        *setting = given;
    }
}

#[cfg(feature = "etcd")]
fn etcd_coordination(args: &ServeArgs) -> Result<cairnlog_replication::Coordination, Failure> {
    if args.etcd_urls.is_empty() {
        return Err("--coordination etcd needs the address of etcd: use --etcd URL".into());
    }
    let store = EtcdStore::new(&args.etcd_urls, &args.etcd_key, args.etcd_tls_dir.as_deref());
    let store = match (&args.etcd_user, &args.etcd_password_file) {
        (Some(name), Some(file)) => store.and_then(|store| store.with_user(name, file)),
        (None, None) => store,
        _ => return Err("--etcd-user and --etcd-password-file need each other: set both".into()),
    };
    Ok(cairnlog_replication::Coordination::Register(Arc::new(store.context("--etcd")?)))
}

#[cfg(not(feature = "etcd"))]
fn etcd_coordination(_: &ServeArgs) -> Result<cairnlog_replication::Coordination, Failure> {
    Err("--coordination etcd is not available: this binary was built without the feature `etcd`"
        .into())
}

/// Resolves the address of a server without certificates, which accepts only clients on this
/// machine. Prefers IPv4.
fn resolve_here(address: &str) -> Result<SocketAddr, Failure> {
    let flag = format!("--listen {address}");
    let found = address.to_socket_addrs().context(&flag)?.min_by_key(SocketAddr::is_ipv6);
    let listen = found.ok_or_else(|| format!("{flag}: the name has no address"))?;
    if listen.ip().to_canonical().is_loopback() {
        return Ok(listen);
    }
    let text = format!(
        "other machines can reach {listen}, so the server needs certificates: give --tls-dir DIR \
         (`cairnlog cert dev` makes certificates to try)"
    );
    Err(text.into())
}

/// Chooses the address for `host:port`. Also returns a warning if the node listens on all addresses
/// because of the name.
pub(super) async fn choose_address(address: &str) -> (SocketAddr, Option<String>) {
    if let Ok(address) = address.parse() {
        return (address, None);
    }
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let everywhere = everywhere(port.parse().unwrap_or_default());
    let looked_up = timeout(LOOKUP_MAX, lookup_host(address)).await;
    let (found, reason) = match looked_up {
        Ok(Ok(found)) => (found.collect::<Vec<_>>(), "it leads to other machines".to_owned()),
        Ok(Err(error)) => (Vec::new(), error.to_string()),
        Err(_) => (Vec::new(), "the name server does not answer".to_owned()),
    };
    match address_here(&found, is_here) {
        // Many systems resolve their own host name to a loopback address, which other machines
        // cannot reach.
        Some(here) if here.ip().is_loopback() && is_of_this_host(host) => (everywhere, None),
        Some(here) => (here, None),
        None => {
            let text = format!(
                "{host}, the name of this node, has no address of this machine: {reason}. The node listens on all \
                 addresses. To choose one, use --listen"
            );
            (everywhere, Some(text))
        }
    }
}

/// The first address of this machine: not a loopback address if possible, and IPv4 before IPv6.
fn address_here(found: &[SocketAddr], is_here: impl Fn(IpAddr) -> bool) -> Option<SocketAddr> {
    let here = found.iter().copied().filter(|address| is_here(address.ip()));
    here.min_by_key(|address| (address.ip().is_loopback(), address.is_ipv6()))
}

fn is_here(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// All addresses of this machine. Without IPv6, those of IPv4.
fn everywhere(port: u16) -> SocketAddr {
    let all = IpAddr::from(Ipv6Addr::UNSPECIFIED);
    (if is_here(all) { all } else { Ipv4Addr::UNSPECIFIED.into() }, port).into()
}

fn is_of_this_host(name: &str) -> bool {
    let uname = rustix::system::uname();
    let own = uname.nodename().to_string_lossy();
    let first = |name: &str| name.split('.').next().unwrap_or_default().to_lowercase();
    first(name) == first(&own) && first(name) != "localhost"
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Args, Command};

    #[test]
    fn scrub_flags_set_the_config() {
        let config = |flags: &[&str]| {
            let arguments = [&["cairnlog", "serve", "--dir", "x"], flags].concat();
            let Command::Serve(args) = Args::try_parse_from(arguments).unwrap().command else {
                panic!("it is `serve`")
            };
            let engine = of(&args).unwrap().engine;
            (engine.scrub_bytes_per_second, engine.scrub_interval_seconds)
        };
        assert_eq!(config(&[]), (64 << 20, 86400), "the defaults in --help");
        let flags = ["--scrub-bytes-per-second", "1MiB", "--scrub-interval-seconds", "60"];
        assert_eq!(config(&flags), (1 << 20, 60));
        assert_eq!(config(&["--scrub-bytes-per-second", "0"]).0, 0);
    }

    /// L1.
    #[test]
    fn a_name_leads_to_an_address_of_this_machine() {
        let here = ["10.0.0.2", "fd00::2", "127.0.0.1", "127.0.1.1"];
        let chosen = |found: &[&str]| {
            let addresses = found.iter().map(|ip| SocketAddr::new(ip.parse().unwrap(), 7));
            let found: Vec<SocketAddr> = addresses.collect();
            let address = address_here(&found, |ip| here.contains(&&*ip.to_string()));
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
            assert!(is_of_this_host(&own) && is_of_this_host(&format!("{own}.example.org")));
            let (address, _) = choose_address(&format!("{own}:7400")).await;
            assert!(!address.ip().is_loopback() && address.port() == 7400, "{address}");
        }
        assert!(!is_of_this_host(&format!("{own}2")) && !is_of_this_host("localhost"));
        for (address, expected) in [
            ("127.0.0.1:7400", "127.0.0.1:7400"),
            ("localhost:7400", "127.0.0.1:7400"),
            ("[::1]:7400", "[::1]:7400"),
        ] {
            assert_eq!(choose_address(address).await, (expected.parse().unwrap(), None));
        }
        // Too long for a name, so no name server is asked.
        let (address, warning) = choose_address(&format!("{}:7400", "x".repeat(64))).await;
        assert!(address.ip().is_unspecified() && address.port() == 7400, "{address}");
        assert!(warning.unwrap().contains("use --listen"));
    }
}
