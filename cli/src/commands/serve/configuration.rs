//! Builds the configuration of a server from the arguments of `serve`.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_replication::{Coordination, ServerConfig};
#[cfg(feature = "etcd")]
use cairnlog_server::coordination::EtcdStore;
use cairnlog_server::frontend::ListenerTls;

use super::address::resolve_loopback;
use crate::args::{self, ServeArgs, Switch, add_variables_note};
#[cfg(feature = "etcd")]
use crate::exit::Context;
use crate::exit::Failure;

/// Builds and validates the configuration. Changes nothing on disk. An error also lists the
/// settings that came from environment variables.
pub(in crate::commands) fn from_args(args: &ServeArgs) -> Result<ServerConfig, Failure> {
    let mut config = build(args).map_err(|failure| add_variables_note(failure, args))?;
    config.check().map_err(|error| add_variables_note(error.to_string().into(), args))?;
    config.listener_tls =
        listener_tls(args).map_err(|failure| add_variables_note(failure, args))?;
    Ok(config)
}

/// The certificates for HTTPS and Kafka. `None` if the server has none.
fn listener_tls(args: &ServeArgs) -> Result<Option<Arc<ListenerTls>>, Failure> {
    let has_certificate = args.tls_dir.is_some() || args.public_tls_dir.is_some();
    if args.client_ca.is_some() && !(has_certificate && args.token_file.is_some()) {
        return Err("--client-ca requires --token-file, and --tls-dir or --public-tls-dir".into());
    }
    if !has_certificate {
        return Ok(None);
    }
    let tls = ListenerTls::open(
        args.tls_dir.as_deref(),
        args.public_tls_dir.as_deref(),
        args.client_ca.as_deref(),
    );
    Ok(Some(Arc::new(tls.map_err(|error| error.to_string())?)))
}

pub(super) fn build(args: &ServeArgs) -> Result<ServerConfig, Failure> {
    check_kafka(args)?;
    let mut config = ServerConfig::new(args.directory()?);
    config.node = args.node_id;
    let commit = env!("BUILD_COMMIT");
    config.build_commit = if commit.is_empty() { None } else { Some(commit.to_owned()) };
    config.peers = args.members()?;
    // A server with certificates chooses its address when it starts, in `address::choose`.
    if args.tls_dir.is_none() {
        config.listen = resolve_loopback(args.listen())?;
    }
    config.witness = args.witness;
    // A template leaves the variable empty for a node without a zone.
    config.zone = args.zone.clone().filter(|zone| !zone.is_empty());
    config.leader_priority = args.leader_priority;
    config.catch_up_bytes_per_second = args.catch_up_bytes_per_second;
    // `--adopt`: set the local log aside, and join a cluster that continued without this node.
    config.adopts = args.adopt;
    config.is_from_snapshot = args.from_snapshot;
    config.coordination = coordination(args)?;
    config.tls_folder.clone_from(&args.tls_dir);
    config.demands_secret = args.token_file.is_some();
    config.backup.clone_from(&args.backup_to);
    config.backup_keep_for = args.backup_keep_for.map(Duration::from_secs);
    config.backup_pack = args.pack != Some(Switch::Off);
    config.backup_verify_interval = args.backup_verify_interval_seconds.map(Duration::from_secs);
    config.compact_new = args.compact_new.is_on();
    config.engine = engine_config(args);
    config.is_undo_window_default = args.undo_seconds.is_none();
    config.degrade_after = args.degrade_after_ms.map(Duration::from_millis);

    set_if_given(
        &mut config.backup_interval,
        args.backup_interval_seconds.map(Duration::from_secs),
    );
    set_if_given(&mut config.heartbeat_interval, args.heartbeat_ms.map(Duration::from_millis));
    set_if_given(&mut config.retain_for_followers_bytes, args.retain_for_followers_bytes);
    set_if_given(&mut config.window_bytes, args.window_bytes);
    set_if_given(&mut config.client_memory_bytes, args.client_memory_bytes);
    set_if_given(&mut config.bandwidth_bytes_per_second, args.bandwidth_bytes_per_second);
    set_if_given(&mut config.round_trip, args.round_trip_ms.map(Duration::from_millis));
    set_if_given(&mut config.gso, args.gso.map(Switch::is_on));
    set_if_given(&mut config.congestion_control, args.congestion_control);
    Ok(config)
}

pub(in crate::commands) fn coordination(args: &ServeArgs) -> Result<Coordination, Failure> {
    match args.coordination()? {
        args::Coordination::Manual => Ok(Coordination::Manual),
        args::Coordination::Quorum => Ok(Coordination::Quorum),
        args::Coordination::Etcd => etcd_coordination(args),
    }
}

fn check_kafka(args: &ServeArgs) -> Result<(), &'static str> {
    if args.kafka.is_empty() {
        Ok(())
    } else if !cfg!(feature = "kafka") {
        Err("--kafka is not available: this binary was built without the feature `kafka`")
    } else if i32::try_from(args.node_id.get()).is_err() {
        Err("--kafka needs a --node-id of at most 2147483647, which is the id of the broker")
    } else {
        Ok(())
    }
}

fn engine_config(args: &ServeArgs) -> cairnlog_engine::Config {
    let mut config = args.limits.config();
    config.undo_seconds = args.undo_seconds.or(Some(cairnlog_engine::Config::UNDO_SECONDS_DEFAULT));
    config.compact = args.compact.map(Switch::is_on);
    // Packing compresses old segments.
    config.pack = args.pack == Some(Switch::On);
    config.packs_by_default = args.pack != Some(Switch::Off);
    if !args.reuse_files.is_on() {
        config.spare_segments_max = 0;
    }
    set_if_given(&mut config.abort_hole_bytes_max, args.abort_hole_bytes_max);
    set_if_given(&mut config.kafka_producers_max, args.kafka_producers_max);
    set_if_given(&mut config.scrub_bytes_per_second, args.scrub_bytes_per_second);
    config.is_scrub_rate_chosen = args.scrub_bytes_per_second.is_some();
    set_if_given(&mut config.scrub_interval_seconds, args.scrub_interval_seconds);
    config
}

/// Overwrites the default in `setting` if the user has given the flag.
fn set_if_given<T>(setting: &mut T, flag: Option<T>) {
    if let Some(value) = flag {
        *setting = value;
    }
}

#[cfg(feature = "etcd")]
fn etcd_coordination(args: &ServeArgs) -> Result<Coordination, Failure> {
    if args.etcd_urls.is_empty() {
        return Err(
            "--coordination etcd is set, but the address of etcd is missing: add --etcd URL".into(),
        );
    }
    let store = EtcdStore::new(&args.etcd_urls, &args.etcd_key, args.etcd_tls_dir.as_deref());
    let store = match (&args.etcd_user, &args.etcd_password_file) {
        (Some(name), Some(file)) => store.and_then(|store| store.with_user(name, file)),
        (None, None) => store,
        _ => {
            return Err(
                "only one of --etcd-user and --etcd-password-file is set: set both, or neither"
                    .into(),
            );
        }
    };
    // A register is an external compare-and-swap value that records which node leads.
    Ok(Coordination::Register(Arc::new(store.context("--etcd")?)))
}

#[cfg(not(feature = "etcd"))]
fn etcd_coordination(_: &ServeArgs) -> Result<Coordination, Failure> {
    Err("--coordination etcd is not available: this binary was built without the feature `etcd`"
        .into())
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
            let engine = build(&args).unwrap().engine;
            (engine.scrub_bytes_per_second, engine.scrub_interval_seconds)
        };
        assert_eq!(config(&[]), (64 << 20, 86400), "the defaults in --help");
        let flags = ["--scrub-bytes-per-second", "1MiB", "--scrub-interval-seconds", "60"];
        assert_eq!(config(&flags), (1 << 20, 60));
        assert_eq!(config(&["--scrub-bytes-per-second", "0"]).0, 0);
    }

    #[test]
    fn only_pack_off_leaves_the_backup_uncompressed() {
        assert!(checked(&[]).unwrap().backup_pack);
        assert!(checked(&["--pack", "on"]).unwrap().backup_pack);
        assert!(!checked(&["--pack", "off"]).unwrap().backup_pack);
    }

    fn checked(flags: &[&str]) -> Result<ServerConfig, String> {
        let arguments = [&["cairnlog", "serve", "--dir", "x"], flags].concat();
        let Command::Serve(args) = Args::try_parse_from(arguments).unwrap().command else {
            panic!("it is `serve`")
        };
        let config = build(&args).unwrap();
        config.check().map(|()| config).map_err(|error| error.to_string())
    }

    #[test]
    fn the_place_of_a_node_and_its_rate_are_checked() {
        let config = checked(&["--zone", "eu-west-1a", "--leader-priority", "255"]).unwrap();
        assert_eq!((config.zone.as_deref(), config.leader_priority), (Some("eu-west-1a"), 255));
        assert_eq!(checked(&["--zone", ""]).unwrap().zone, None);
        for zone in ["a\nb", &"z".repeat(256)] {
            assert!(checked(&["--zone", zone]).unwrap_err().contains("`zone`"), "{zone}");
        }

        let with_rate = |rate| checked(&["--catch-up-bytes-per-second", rate]);
        assert_eq!(with_rate("2GB").unwrap().catch_up_bytes_per_second, Some(2_000_000_000));
        assert!(with_rate("0").unwrap_err().contains("below the minimum"));
    }
}
