//! Hands the cluster's key in etcd to the new lineage. No node of the old one can then be elected,
//! and `etcd_key` stays as it is.

use std::path::Path;
use std::sync::Arc;

use cairnlog_backup::recovery::Survivor;
use cairnlog_replication::Coordination;
use cairnlog_server::coordination::{ConfigStore, Outcome, Register, Versioned};

use crate::args::ServeArgs;
use crate::commands::connecting;
use crate::commands::serve::configuration;
use crate::exit::{Context, Failure};

pub(super) struct EtcdKey(Arc<dyn ConfigStore>);

impl EtcdKey {
    /// `None` if the cluster does not use etcd.
    pub(super) fn of(serve: &ServeArgs) -> Result<Option<EtcdKey>, Failure> {
        Ok(match configuration::coordination(serve)? {
            Coordination::Register(store) => Some(EtcdKey(store)),
            _ => None,
        })
    }

    fn read(&self) -> Result<Versioned, Failure> {
        connecting::run(async { self.0.read().await.context("--etcd") })
    }

    /// The lineage to which the key belongs, if it is in use.
    pub(super) fn owner(&self) -> Result<Option<u128>, Failure> {
        Ok(Some(self.read()?.register.lineage_id).filter(|lineage_id| *lineage_id != 0))
    }

    /// Takes the key from a lineage that the promoted log in this directory has given up.
    pub(super) fn take(&self, directory: &Path) -> Result<(), Failure> {
        let survivor = Survivor::open(directory).context(directory.display())?;
        let lineage_id = survivor.reader().identity().lineage_id;
        let Versioned { version, register } = self.read()?;
        if register.lineage_id != 0 && !survivor.is_given_up(register.lineage_id) {
            return Err(Failure::no(
                "the key in etcd belongs to a cluster that this log does not know: give all nodes \
                 a new `etcd_key`",
            ));
        }
        let empty = Register { lineage_id, ..Register::default() };
        let change = async { self.0.compare_and_set(version, empty).await.context("--etcd") };
        match connecting::run(change)? {
            Outcome::Set => Ok(()),
            Outcome::Changed => Err(Failure::no("a node still writes the key in etcd: stop it")),
        }
    }
}
