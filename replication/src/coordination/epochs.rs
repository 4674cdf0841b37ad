//! Acquires epochs from the register, and marks them as active. `protocol::failover` decides when.

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{LeaderId, Promise};

use super::register::{ConfigStore, Outcome, Register, StoreError};
use crate::protocol::grant::{ActivationResult, EpochGrant, EpochRequest};
use crate::protocol::members::Members;

/// Requests an epoch for this process.
///
/// # Errors
/// [`StoreError`]. The epoch may have been granted nevertheless. The node uses it only if a later
/// request returns it.
pub(crate) async fn acquire(
    store: &dyn ConfigStore,
    lineage_id: u128,
    claim: &EpochRequest,
    leader: LeaderId,
    promised: Promise,
) -> Result<EpochGrant, StoreError> {
    let held = store.read().await?;
    check_lineage(&held.register, lineage_id)?;
    if !claim.insists && claim.members.len() == 2 {
        // With two nodes, one vote is enough. Only the register can stop a node that lacks records,
        // or nodes that use different registers.
        check_knows(&held.register, claim.above, promised)?;
    }

    let register = match held.register.claimed(lineage_id, leader, claim) {
        Ok(register) => register,
        // The register decides the request without a change.
        Err(grant) => return Ok(grant),
    };
    let is_set = match store.compare_and_set(held.version, register.clone()).await? {
        Outcome::Set => true,
        // The change may have been made by an earlier attempt whose response was lost.
        Outcome::Changed => store.read().await?.register == register,
    };
    let Register { epoch, sets, .. } = register;
    Ok(if is_set { EpochGrant::Yours(epoch, sets) } else { EpochGrant::Nothing })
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
    let held = store.read().await?;
    check_lineage(&held.register, lineage_id)?;
    if held.register.epoch != epoch || held.register.leader != leader {
        return Ok(ActivationResult::Passed);
    }

    // Write even if the epoch is active already. That invalidates an abandoned change which may
    // still be in flight.
    let activated = held.register.activated();
    Ok(match store.compare_and_set(held.version, activated.clone()).await? {
        Outcome::Set => ActivationResult::Noted,
        // The change may have been made by an earlier attempt.
        Outcome::Changed if store.read().await?.register == activated => ActivationResult::Noted,
        Outcome::Changed => ActivationResult::Unknown,
    })
}

/// Checks that the register responds, belongs to this log, can be changed, and knows the promise of
/// this node. Returns its newest set of members.
///
/// # Errors
/// [`StoreError`] with the reason.
pub(crate) async fn check_register(
    store: &dyn ConfigStore,
    lineage_id: u128,
    promised: Promise,
) -> Result<Members, StoreError> {
    let held = store.check().await?;
    check_lineage(&held.register, lineage_id)?;
    check_knows(&held.register, promised.epoch, promised)?;
    Ok(held.register.sets.members)
}

/// Checks that the register granted the newest epoch this node knows of, and granted the promised
/// epoch to the node that has the promise.
fn check_knows(
    register: &Register,
    newest_epoch: Epoch,
    promised: Promise,
) -> Result<(), StoreError> {
    let is_other_leader = register.epoch == promised.epoch && register.leader != promised.leader;
    if register.epoch >= newest_epoch && !is_other_leader {
        return Ok(());
    }
    let text = "it does not know the newest leader of this log: it was lost or restored from a \
                backup, or this node does not use the register of the other nodes (--etcd, \
                --etcd-key). With two nodes, one may have continued alone: repair the register, \
                or `promote` the node that has more records";
    Err(StoreError(text.to_owned()))
}

fn check_lineage(register: &Register, lineage_id: u128) -> Result<(), StoreError> {
    if register.lineage_id == 0 || register.lineage_id == lineage_id {
        return Ok(());
    }
    let found = register.lineage_id;
    Err(StoreError(format!(
        "it belongs to another cluster: its lineage is {found:032x}, that of this node \
         {lineage_id:032x}"
    )))
}

#[cfg(test)]
mod tests;
