//! `cert create`: generates a private CA, and certificates for nodes and clients.

use std::path::Path;

use cairnlog_client::{development_hosts, make_development_certificates_for};
use cairnlog_replication::NodeId;

use super::nearby::{full_path, similar_path};
use crate::args::CertCommand;
use crate::exit::{Context, Failure};
use crate::output::print_message;

pub(crate) fn run(command: &CertCommand) -> Result<(), Failure> {
    let CertCommand::Create { out, nodes, hosts } = command;
    let had_ca = out.join("ca").exists();
    let new_nodes = make_development_certificates_for(out, *nodes, hosts).context(out.display())?;

    if !had_ca {
        report_new_ca(out);
    }
    let names: Vec<String> = new_nodes.iter().map(|node| format!("node-{node}")).collect();
    print_message(format_args!(
        "created certificates in {0}: {1}; clients use --tls-dir {0}/client",
        out.display(),
        names.join(", ")
    ));

    // A renewal without `--host` keeps the hosts of the previous certificate.
    if had_ca && hosts.is_empty() {
        for node in new_nodes {
            print_hosts(out, node)?;
        }
    }
    Ok(())
}

fn report_new_ca(directory: &Path) {
    print_message(format_args!(
        "created a new CA in {}: nodes and clients of another CA do not accept its certificates",
        full_path(&directory.join("ca"))
    ));
    if let Some(other) = similar_path(directory, |other| other.join("ca/ca.pem").is_file()) {
        print_message(format_args!(
            "warning: {} already has a CA: did you mean that directory?",
            other.display()
        ));
    }
}

/// Prints the host names for which the certificate of `node` is valid.
fn print_hosts(directory: &Path, node: NodeId) -> Result<(), Failure> {
    let hosts = development_hosts(directory, node).context(directory.display())?;
    if hosts.is_empty() {
        print_message(format_args!(
            "node-{node}: the certificate is valid for HTTPS only on localhost. If clients use \
             another host name, delete the certificate, and create it again with --host"
        ));
    } else {
        print_message(format_args!(
            "node-{node}: the new certificate is valid for the same hosts as the previous one: {}",
            hosts.join(", ")
        ));
    }
    Ok(())
}
