//! Serves an operator's changes of the leader, the members and the logs, and logs who made them.

use cairnlog_client::wire::messages::Response;
use cairnlog_client::wire::request::Failure;
use cairnlog_client::wire::streams::{LogChange, NewLogs};
use cairnlog_protocol::members::MembershipChange;

use super::Process;
use super::memory::Client;
use crate::node::Log;
use crate::traffic::changes::{Action, Change};

impl Process {
    pub(super) async fn serve_promotion(&self, log: &Log, client: &Client) -> Response {
        let change = Change::of_log(Action::Promote, log.context.log_number());
        let pending = self.begin_change(client, change.with_node(log.context.config.node));
        let report = match log.promotion.campaign().await {
            Ok(report) => report,
            Err(failure) => {
                pending.fail(failure.outcome);
                return Response::Failed(failure);
            }
        };
        if report["leads"] == true {
            pending.succeed()
        } else {
            pending.discard()
        }
        Response::Json(report.to_string())
    }

    pub(super) async fn serve_member_change(
        &self,
        log: &Log,
        client: &Client,
        wanted: MembershipChange,
    ) -> Response {
        // `counts` is whether the node is to count as a member.
        let action = if wanted.counts { Action::AddMember } else { Action::RemoveMember };
        let change = Change::of_log(action, log.context.log_number()).with_node(wanted.node);
        let pending = self.begin_change(client, change);
        let response = self.change_member(log, wanted).await;
        match &response {
            Response::Failed(failure) => pending.fail(failure.outcome),
            _ => pending.succeed(),
        }
        response
    }

    pub(super) async fn serve_new_logs(
        &self,
        client: &Client,
        request: &NewLogs,
    ) -> Result<LogChange, Failure> {
        // `confirm` is the number of the first new log, or `None` in a dry run, which is not
        // logged.
        let Some(first) = request.confirm else { return self.add_logs(request).await };
        let pending = self.begin_change(client, Change::of_log(Action::AddLogs, first));
        pending.finish(self.add_logs(request).await)
    }
}
