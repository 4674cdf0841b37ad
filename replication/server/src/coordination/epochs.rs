//! Acquires epochs from the register (the epoch store), and marks them as active, which records
//! that their leader has committed a batch. `protocol::failover` decides when.

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, Promise};
use cairnlog_protocol::grant::{ActivationResult, EpochGrant, EpochRequest};
use cairnlog_protocol::members::Members;

use super::register::{ConfigStore, Outcome, Register, StoreError};

/// Requests an epoch for this process.
///
/// # Errors
/// [`StoreError`]. The epoch may have been granted nevertheless. The node uses it only if a later
/// request returns it.
pub(crate) async fn acquire(
    store: &dyn ConfigStore,
    lineage_id: u128,
    request: &EpochRequest,
    leader: LeaderId,
    promised: Promise,
) -> Result<EpochGrant, StoreError> {
    let current = store.read().await?;
    check_lineage(&current.register, lineage_id)?;
    if !request.insists && request.members.len() == 2 {
        // With two nodes, one vote is enough. So only the register can keep a node with missing
        // records from leading, and the register must not be stale or a different one than the
        // other node uses.
        check_register_is_current(&current.register, request.above, promised)?;
    }

    let register = match current.register.claimed(lineage_id, leader, request) {
        Ok(register) => register,
        // The result is known without changing the register.
        Err(grant) => return Ok(grant),
    };
    let is_set = match store.compare_and_set(current.version, register.clone()).await? {
        Outcome::Set => true,
        // The change may have been made by an earlier attempt whose response was lost.
        Outcome::Changed => store.read().await?.register == register,
    };
    let Register { epoch, sets, .. } = register;
    Ok(if is_set { EpochGrant::Granted(epoch, sets) } else { EpochGrant::NoResponse })
}

/// Marks an epoch as active.
///
/// # Errors
/// [`StoreError`]. Try again.
pub(crate) async fn activate(
    store: &dyn ConfigStore,
    lineage_id: u128,
    epoch: Epoch,
    leader: LeaderId,
) -> Result<ActivationResult, StoreError> {
    let current = store.read().await?;
    check_lineage(&current.register, lineage_id)?;
    if current.register.epoch != epoch || current.register.leader != leader {
        return Ok(ActivationResult::Superseded);
    }

    // Write even if the epoch is active already. That invalidates an abandoned change which may
    // still be in flight.
    let activated = current.register.activated();
    Ok(match store.compare_and_set(current.version, activated.clone()).await? {
        Outcome::Set => ActivationResult::Active,
        // The change may have been made by an earlier attempt.
        Outcome::Changed if store.read().await?.register == activated => ActivationResult::Active,
        Outcome::Changed => ActivationResult::Unknown,
    })
}

/// Checks that the register responds, belongs to this log, is writable, and is not older than
/// this node's promise. Returns the newest membership in the register.
///
/// # Errors
/// [`StoreError`] with the reason.
pub(crate) async fn check_register(
    store: &dyn ConfigStore,
    lineage_id: u128,
    promised: Promise,
) -> Result<Members, StoreError> {
    let current = store.check().await?;
    check_lineage(&current.register, lineage_id)?;
    check_register_is_current(&current.register, promised.epoch, promised)?;
    Ok(current.register.sets.members)
}

/// Checks that the register has reached `newest_epoch`. If the register is at the promised epoch,
/// it must also name the leader that this node voted for.
fn check_register_is_current(
    register: &Register,
    newest_epoch: Epoch,
    promised: Promise,
) -> Result<(), StoreError> {
    let is_other_leader = register.epoch == promised.epoch && register.leader != promised.leader;
    if register.epoch >= newest_epoch && !is_other_leader {
        return Ok(());
    }
    let text = "the cluster's latest election is missing from the epoch store (etcd or the \
                election quorum). With etcd, check that all nodes have the same --etcd and \
                --etcd-key. If the epoch store lost data or was restored from a backup, repair it. \
                In a cluster of two, you can instead `promote` the node that has more records";
    Err(StoreError(text.to_owned()))
}

/// Fails if the register belongs to another cluster. The lineage id identifies the cluster.
fn check_lineage(register: &Register, lineage_id: u128) -> Result<(), StoreError> {
    // A register with lineage 0 is still unused.
    if register.lineage_id == 0 || register.lineage_id == lineage_id {
        return Ok(());
    }
    let found = register.lineage_id;
    Err(StoreError(format!(
        "the epoch store (etcd or the election quorum) belongs to another cluster: its cluster ID \
         is {found:032x}, but this node's is {lineage_id:032x}"
    )))
}

#[cfg(test)]
mod tests;
