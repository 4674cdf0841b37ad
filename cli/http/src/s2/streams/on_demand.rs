//! Creates a missing stream for an append or a read, if the stream's basin is configured for that.
//!
//! Invariants
//!  S2DEMAND-1. The basin is looked up, and the header `s2-stream-config` is parsed, only after the
//!      stream was found to be missing. So a request for an existing stream depends on neither.
//!      Test: `appends_and_reads_create_streams` in tests/http/s2/basins.rs.
//!  S2DEMAND-2. The client needs the right to create the stream. Test:
//!      `creation_on_demand_needs_the_right_to_create`, in the same file.

use std::slice;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use cairnlog_replication::{
    Ack, ClientError, OptionsChange, StreamAppend, StreamError, StreamInfo, StreamOptions,
    StreamSettings,
};
use cairnlog_server::frontend::{BasinConfig, Operation, Receipt, StreamUse};

use super::check_name_length;
use super::config::{self, ConfigChange};
use crate::common::{Context, HttpError};
use crate::s2::json_object::Object;

const CONFIG_HEADER: HeaderName = HeaderName::from_static("s2-stream-config");

/// Runs an append or a lookup, and creates the missing stream if the basin allows that.
pub(in crate::s2) struct OnDemand {
    /// Reads the basin's switch for this kind of request: creation on append, or on read.
    is_enabled: fn(&BasinConfig) -> bool,
    /// Overrides the defaults of the basin.
    config_header: Option<HeaderValue>,
}

/// The settings and options of the stream that is to be created.
struct NewStream {
    settings: StreamSettings,
    options: Option<OptionsChange>,
}

impl OnDemand {
    pub(in crate::s2) fn for_append(headers: &HeaderMap) -> OnDemand {
        let config_header = headers.get(CONFIG_HEADER).cloned();
        OnDemand { is_enabled: |basin| basin.create_stream_on_append, config_header }
    }

    pub(in crate::s2) fn for_read(headers: &HeaderMap) -> OnDemand {
        let config_header = headers.get(CONFIG_HEADER).cloned();
        OnDemand { is_enabled: |basin| basin.create_stream_on_read, config_header }
    }

    /// Performs an `append` to the stream `name`, which it creates if necessary.
    pub(in crate::s2) async fn append(
        &self,
        context: &Context<'_>,
        name: &str,
        append: StreamAppend<'_>,
    ) -> Result<Receipt, HttpError> {
        match context.streams.append_with_receipt(slice::from_ref(&append), Ack::default()).await {
            Ok(receipt) => Ok(receipt),
            // Boxed, so that the future of an append to an existing stream stays small.
            Err(error) => Box::pin(self.append_again(context, name, append, error)).await,
        }
    }

    /// Repeats an `append` to the stream `name` that has failed with `error`, so that it creates
    /// the stream atomically. Returns that error if the stream is not to be created.
    async fn append_again(
        &self,
        context: &Context<'_>,
        name: &str,
        append: StreamAppend<'_>,
        error: ClientError,
    ) -> Result<Receipt, HttpError> {
        let append = self.new_stream(context, name, error).await?.add_to(append);
        Ok(context.streams.append_with_receipt(&[append], Ack::default()).await?)
    }

    /// Describes the stream `name`, and first creates it if necessary.
    pub(in crate::s2) async fn describe(
        &self,
        context: &Context<'_>,
        name: &str,
        kind: StreamUse,
    ) -> Result<StreamInfo, HttpError> {
        let error = match context.streams.look(name, kind).await {
            Ok(info) => return Ok(info),
            Err(error) => error,
        };
        // Boxed, so that the futures of waiting readers stay small.
        Box::pin(self.append_again(context, name, StreamAppend::to(name), error)).await?;
        Ok(context.streams.look(name, kind).await?)
    }

    /// The settings with which to create the stream. Fails with `error`, unless that reports a
    /// missing stream which its basin creates on demand.
    async fn new_stream(
        &self,
        context: &Context<'_>,
        name: &str,
        error: ClientError,
    ) -> Result<NewStream, HttpError> {
        let is_missing = matches!(
            error,
            ClientError::Stream(
                StreamError::Unknown(_) | StreamError::Deleted(_) | StreamError::Expired(_)
            )
        );
        let basin = if is_missing { context.streams.basin_of_stream(name).await? } else { None };
        let Some(basin) = basin.filter(|basin| (self.is_enabled)(&basin.config)) else {
            return Err(error.into());
        };

        if let Err(denied) = context.permissions.check_operation(Operation::CreateStream, name) {
            let hint = "The stream does not exist, and this request would create it";
            return Err(HttpError::from(denied).with_hint(hint));
        }
        check_name_length(name.split_once('/').map_or(name, |(_, relative)| relative))?;

        let wanted = self.requested_config()?.over(basin.config.stream_defaults);
        let current = StreamOptions::default();
        let options = config::options_change(&current, wanted);
        let settings = StreamSettings::default().retain_seconds(wanted.retain_seconds);
        Ok(NewStream { settings, options })
    }

    fn requested_config(&self) -> Result<ConfigChange, HttpError> {
        let Some(header) = &self.config_header else { return Ok(ConfigChange::default()) };
        match serde_json::from_slice(header.as_bytes()) {
            Ok(Object(config)) => Ok(config),
            Err(error) => Err(HttpError::bad_request(format!(
                "{CONFIG_HEADER}: the header is not a valid stream configuration: {error}"
            ))
            .with_code("bad_header")),
        }
    }
}

impl NewStream {
    /// Makes `append` create the stream, unless another request has done that in the meantime.
    fn add_to(self, append: StreamAppend<'_>) -> StreamAppend<'_> {
        let append = append.creating(self.settings);
        match self.options {
            Some(options) => append.configuring_if_new(options),
            None => append,
        }
    }
}
