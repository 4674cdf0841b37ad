//! Sends the messages of openraft to other voters, and translates the responses and errors.
//!
//! The id of a voter is openraft's node id, and differs from the number of the node that runs it.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_protocol::node_id::NodeId;
use openraft::error::{
    InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};

use super::exchange::{Exchange, RequestError};
use super::types::{Types, VoterRequest, VoterResponse};

/// Pause before the next attempt to reach a disconnected voter.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(100);

/// Creates the connections to the other voters.
pub(super) struct VoterNetwork(pub(super) Arc<Exchange>);

/// The connection to one voter.
pub(super) struct VoterConnection {
    exchange: Arc<Exchange>,
    voter_id: u64,
    /// `None` if the stored node number is invalid.
    node: Option<NodeId>,
}

impl RaftNetworkFactory<Types> for VoterNetwork {
    type Network = VoterConnection;

    async fn new_client(&mut self, target: u64, node: &u64) -> VoterConnection {
        VoterConnection {
            exchange: Arc::clone(&self.0),
            voter_id: target,
            node: NodeId::new(*node),
        }
    }
}

type RpcError<E = openraft::error::Infallible> = RPCError<u64, u64, RaftError<u64, E>>;

impl VoterConnection {
    async fn request<E: std::error::Error>(
        &self,
        request: VoterRequest,
        option: &RPCOption,
    ) -> Result<VoterResponse, RpcError<E>> {
        let Some(node) = self.node else { return Err(rpc_error(RequestError::Disconnected)) };
        match self.exchange.request(node, &request, option.hard_ttl()).await {
            Ok(VoterResponse::NotNow) => Err(rpc_error(RequestError::NotNow)),
            Ok(response) => Ok(response),
            Err(error) => Err(rpc_error(error)),
        }
    }

    fn remote_error<E: std::error::Error>(&self, error: RaftError<u64, E>) -> RpcError<E> {
        RPCError::RemoteError(RemoteError::new(self.voter_id, error))
    }
}

/// openraft pauses before it retries an unreachable voter, and retries a network error at once.
fn rpc_error<E: std::error::Error>(error: RequestError) -> RpcError<E> {
    match error {
        RequestError::Disconnected | RequestError::NotNow => {
            RPCError::Unreachable(Unreachable::new(&error))
        }
        RequestError::Late | RequestError::Malformed => {
            RPCError::Network(NetworkError::new(&error))
        }
    }
}

impl RaftNetwork<Types> for VoterConnection {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError> {
        match self.request(VoterRequest::Append(self.voter_id, rpc), &option).await? {
            VoterResponse::Append(response) => response.map_err(|error| self.remote_error(error)),
            _ => Err(rpc_error(RequestError::Malformed)),
        }
    }

    async fn install_snapshot(
        &mut self,
        rpc: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, RpcError<InstallSnapshotError>> {
        match self.request(VoterRequest::Snapshot(self.voter_id, rpc), &option).await? {
            VoterResponse::Snapshot(response) => response.map_err(|error| self.remote_error(error)),
            _ => Err(rpc_error(RequestError::Malformed)),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, RpcError> {
        match self.request(VoterRequest::Vote(self.voter_id, rpc), &option).await? {
            VoterResponse::Vote(response) => response.map_err(|error| self.remote_error(error)),
            _ => Err(rpc_error(RequestError::Malformed)),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(UNREACHABLE_PAUSE))
    }
}
