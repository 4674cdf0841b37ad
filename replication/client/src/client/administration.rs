//! Sends administrative requests, whose text the server passes unread to a handler that the program
//! around it has registered. They are not covered by semantic versioning.

use super::error::ClientError;
use super::handle::{Client, decode_json_text};
use super::retry::Idempotence;
use crate::wire::json::JsonRequest;
use crate::wire::messages::Request;

/// For nodes and commands. These methods are not a part of the API.
#[doc(hidden)]
impl Client {
    /// Passes `body` to the handler of any server, and returns its response.
    ///
    /// # Errors
    /// No server has responded. A request whose outcome is
    /// unknown is not repeated.
    pub async fn administer(&self, body: String) -> Result<String, ClientError> {
        let request = Request::json(JsonRequest::Administer { body, needs_leader: false });
        let mut route = self.cluster.route_from_last_server();
        let mut deadline = self.cluster.deadline();
        loop {
            let response = self.cluster.request(route.target(), &request, deadline).await;
            let error = match response.and_then(decode_json_text) {
                Err(error) if Idempotence::NotIdempotent.allows_retry(&error) => error,
                result => return result.map_err(|error| route.last_error(error)),
            };
            self.cluster.back_off(&mut route, error, &mut deadline).await?;
        }
    }

    /// Like [`Client::administer`], with the handler of the leader.
    pub async fn administer_leader(&self, body: String) -> Result<String, ClientError> {
        let request = JsonRequest::Administer { body, needs_leader: true };
        let idempotence = Idempotence::of_json(&request);
        let request = Request::json(request);
        self.cluster.request_from_leader(&request, idempotence, decode_json_text).await
    }

    /// Like [`Client::administer`], with the handler of this server.
    pub async fn administer_node(&self, server: &str, body: String) -> Result<String, ClientError> {
        let request = Request::json(JsonRequest::Administer { body, needs_leader: false });
        let response = self.cluster.request(server, &request, self.cluster.deadline()).await;
        response.and_then(decode_json_text)
    }
}
