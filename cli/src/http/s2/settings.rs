//! Lists, creates and deletes streams, and shows and changes their settings.
//!
//! Bounds: [`LIST_MAX`] streams in an answer.

use std::ops::Range;

use axum::body::Body;
use axum::http::{HeaderValue, Request, StatusCode, Uri};
use cairnlog_replication::events::now_ms;
use cairnlog_replication::{
    ClientError, StreamAppend, StreamError, StreamInfo, StreamSettings, StreamUse,
};
use chrono::{DateTime, SecondsFormat};
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use super::{Answer, Call, Fields, body_of, json_answer, look};
use crate::http::access::Right;
use crate::http::common::{ATTEMPTS_MAX, Refusal, empty};

const LIST_MAX: usize = 1000;
/// The longest name of a new stream, without its folder.
const NAME_BYTES_MAX: usize = 512;

/// What a request says of the settings. Those that S2 does not know stay as they are.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Config {
    #[serde(deserialize_with = "present")]
    retention_policy: Option<Option<Retention>>,
    timestamping: Option<Timestamping>,
    delete_on_empty: Option<DeleteOnEmpty>,
    /// Without effect.
    storage_class: Option<StorageClass>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Retention {
    Age(u64),
    Infinite(IgnoredAny),
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Timestamping {
    mode: Option<String>,
    uncapped: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct DeleteOnEmpty {
    min_age_secs: Option<u64>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum StorageClass {
    Standard,
    Express,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Create {
    stream: String,
    config: Option<Config>,
}

/// Tells a field that is `null` from one that is missing.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

impl Config {
    /// Changes what the request names.
    pub(super) fn apply(&self, settings: StreamSettings) -> Result<StreamSettings, Refusal> {
        let cannot = |name: &str, text: &str| Err(Refusal::invalid(format!("{name}: {text}")));
        let default = Timestamping::default();
        let Timestamping { mode, uncapped } = self.timestamping.as_ref().unwrap_or(&default);
        if mode.as_ref().is_some_and(|mode| mode != "arrival") || *uncapped == Some(true) {
            return cannot(
                "timestamping",
                "this server stores the time of arrival: use the mode arrival",
            );
        }
        let age = self.delete_on_empty.as_ref().and_then(|delete| delete.min_age_secs);
        if age.is_some_and(|seconds| seconds > 0) {
            return cannot("delete_on_empty", "this server does not delete empty streams");
        }
        Ok(match &self.retention_policy {
            None => settings,
            Some(Some(Retention::Age(0))) => {
                return cannot("retention_policy", "age: it is at least 1 s");
            }
            Some(Some(Retention::Age(seconds))) => settings.retain_seconds(*seconds),
            Some(None | Some(Retention::Infinite(_))) => settings.retain_seconds(None),
        })
    }
}

fn to_json(settings: &StreamSettings) -> Value {
    let retention =
        settings.retain_seconds.map_or_else(|| json!({"infinite": {}}), |age| json!({"age": age}));
    json!({
        "storage_class": "standard",
        "retention_policy": retention,
        "timestamping": {"mode": "arrival", "uncapped": false},
    })
}

/// A stream, as lists and the responses to its creation show it.
#[derive(Debug, Default)]
struct Description {
    name: String,
    created_ms: u64,
    sequences: Range<u64>,
    bytes: u64,
    is_closed: bool,
    content_type: Option<String>,
}

impl Description {
    fn of(info: StreamInfo) -> Description {
        let StreamInfo { name, created_ms, sequences, bytes, is_closed, settings, .. } = info;
        let content_type = settings.content_type;
        Description { name, created_ms, sequences, bytes, is_closed, content_type }
    }

    fn to_json(&self, folder: &str) -> Value {
        let created = i64::try_from(self.created_ms).ok().and_then(DateTime::from_timestamp_millis);
        json!({
            "name": self.name.strip_prefix(folder).unwrap_or(&self.name),
            "created_at": created.unwrap_or_default().to_rfc3339_opts(SecondsFormat::Millis, true),
            // S2 lists a stream until its deletion is complete. Here a deletion takes no time.
            "deleted_at": null,
            // S2 has these elsewhere, or not at all.
            "first_seq_num": self.sequences.start,
            "next_seq_num": self.sequences.end,
            "bytes": self.bytes,
            "closed": self.is_closed,
            "content_type": self.content_type,
        })
    }
}

/// What a request that creates or configures a stream has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Provision {
    Created,
    Updated,
    Unchanged,
}

pub(super) async fn list(call: &Call<'_>, folder: &str, uri: &Uri) -> Answer {
    let mut fields = Fields::of(uri);
    let prefix = format!("{folder}{}", fields.text("prefix").unwrap_or_default());
    let after = fields.text("start_after").filter(|after| !after.is_empty());
    let after = after.map(|after| format!("{folder}{after}"));
    let limit = fields.number("limit")?.and_then(|limit| usize::try_from(limit).ok());
    let wanted = limit.filter(|limit| (1..LIST_MAX).contains(limit)).unwrap_or(LIST_MAX);
    fields.end()?;
    let mut found = Vec::new();
    for readable in call.rights.readable() {
        // The longer one, if one is the start of the other.
        let start = if readable.starts_with(&prefix) { &readable } else { &prefix };
        if start.starts_with(&readable) && found.len() <= wanted {
            let most = wanted + 1 - found.len();
            found.extend(call.streams.list(start, after.as_deref(), most).await?);
        }
    }
    let has_more = found.len() > wanted;
    let shown = found.into_iter().take(wanted).map(|info| Description::of(info).to_json(folder));
    let json = json!({"streams": shown.collect::<Value>(), "has_more": has_more});
    json_answer(StatusCode::OK, json.to_string())
}

pub(super) async fn create(call: &Call<'_>, folder: &str, request: Request<Body>) -> Answer {
    let (Some(Create { stream, config }), _) = body_of(call, request).await? else {
        return Err(Refusal::invalid("the body is empty: send {\"stream\": NAME}"));
    };
    let name = format!("{folder}{stream}");
    let settings = check_new(call, folder, &name, &config.unwrap_or_default())?;
    let created = create_new(call, &name, settings).await?;
    provisioned(Provision::Created, &created, folder)
}

/// Checks a request for a new stream. Returns its settings.
fn check_new(
    call: &Call<'_>,
    folder: &str,
    name: &str,
    config: &Config,
) -> Result<StreamSettings, Refusal> {
    call.rights.check(Right::Manage, name)?;
    if !(1..=NAME_BYTES_MAX).contains(&(name.len() - folder.len())) {
        let text = format!(
            "stream: the name has {} bytes, and takes 1 to {NAME_BYTES_MAX}",
            name.len() - folder.len()
        );
        return Err(Refusal::invalid(text));
    }
    config.apply(StreamSettings::default())
}

/// Creates a stream, and describes it as it is at that commit.
async fn create_new(
    call: &Call<'_>,
    name: &str,
    settings: StreamSettings,
) -> Result<Description, ClientError> {
    let create = StreamAppend::to(name).creating_new(settings);
    let appended = call.streams.append(&[create], Default::default()).await?;
    let created_ms = call.streams.time_of_creation(&appended).await.unwrap_or_else(now_ms);
    Ok(Description { name: name.to_owned(), created_ms, ..Description::default() })
}

fn provisioned(provision: Provision, stream: &Description, folder: &str) -> Answer {
    let (status, result) = match provision {
        Provision::Created => (StatusCode::CREATED, "created"),
        Provision::Updated => (StatusCode::OK, "updated"),
        Provision::Unchanged => (StatusCode::OK, "noop"),
    };
    let mut response = json_answer(status, stream.to_json(folder).to_string())?;
    response.headers_mut().insert("s2-provision-result", HeaderValue::from_static(result));
    Ok(response)
}

/// Creates the stream, or gives it these settings. Without a body, a stream that exists stays as it
/// is.
pub(super) async fn ensure(call: &Call<'_>, name: &str, request: Request<Body>) -> Answer {
    use StreamError::{Deleted, Exists, Expired, Unknown};
    let folder = super::folder(request.headers())?;
    let (config, _): (Option<Config>, _) = body_of(call, request).await?;
    let wanted = check_new(call, &folder, name, config.as_ref().unwrap_or(&Config::default()))?;
    for _ in 0..ATTEMPTS_MAX {
        match create_new(call, name, wanted.clone()).await {
            Ok(created) => return provisioned(Provision::Created, &created, &folder),
            Err(ClientError::Stream(Exists(_))) => {}
            Err(error) => return Err(error.into()),
        }
        let update = async {
            let info = call.streams.look(name, StreamUse::Look).await?;
            let mut settings = info.settings.clone();
            if config.is_some() {
                // The only setting that S2 knows and the log stores.
                settings.retain_seconds = wanted.retain_seconds;
            }
            Ok::<_, ClientError>((set(call, &info, &settings).await?, info))
        };
        match update.await {
            Ok((provision, info)) => {
                return provisioned(provision, &Description::of(info), &folder);
            }
            // It has gone since the refusal.
            Err(ClientError::Stream(Unknown(_) | Deleted(_) | Expired(_))) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(Refusal::contended(name))
}

/// Replaces the settings of the described stream, and not those of a later one with its name.
async fn set(
    call: &Call<'_>,
    info: &StreamInfo,
    settings: &StreamSettings,
) -> Result<Provision, ClientError> {
    if *settings == info.settings {
        return Ok(Provision::Unchanged);
    }
    let set = StreamAppend::to(&info.name).identified(info.id).setting(settings.clone());
    call.streams.append(&[set], Default::default()).await?;
    Ok(Provision::Updated)
}

pub(super) async fn show(call: &Call<'_>, name: &str) -> Answer {
    let info = look(call, name, Right::Read, StreamUse::Look).await?;
    json_answer(StatusCode::OK, to_json(&info.settings).to_string())
}

pub(super) async fn change(call: &Call<'_>, name: &str, request: Request<Body>) -> Answer {
    let (config, _): (Option<Config>, _) = body_of(call, request).await?;
    let info = look(call, name, Right::Manage, StreamUse::Look).await?;
    let settings = config.unwrap_or_default().apply(info.settings.clone())?;
    set(call, &info, &settings).await?;
    json_answer(StatusCode::OK, to_json(&settings).to_string())
}

pub(super) async fn delete(call: &Call<'_>, name: &str) -> Answer {
    call.rights.check(Right::Manage, name)?;
    call.streams.append(&[StreamAppend::to(name).deleting()], Default::default()).await?;
    let mut response = empty(StatusCode::ACCEPTED);
    // Without it, some clients expect JSON.
    response.headers_mut().insert("content-length", HeaderValue::from_static("0"));
    Ok(response)
}
