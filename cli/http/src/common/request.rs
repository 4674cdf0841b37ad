//! Reads the headers, the query and the path of a request, and observes its connection.

use axum::http::{Extensions, HeaderMap, Uri};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, pending};
use percent_encoding::percent_decode_str;

use super::HttpError;

/// A request extension that tells a long response when its connection has to close, so that it can
/// end with a message to the client.
#[derive(Clone)]
pub(crate) struct Closing(Shared<BoxFuture<'static, ()>>);

impl Closing {
    pub(crate) fn new(closing: impl Future<Output = ()> + Send + 'static) -> Closing {
        Closing(closing.boxed().shared())
    }

    /// The `Closing` of a request. If the request has none, the result's `wait` never resolves.
    pub(crate) fn of(extensions: &Extensions) -> Closing {
        extensions.get().cloned().unwrap_or_else(|| Closing::new(pending()))
    }

    /// Resolves when the connection has to close. Do not call it again after that.
    pub(crate) async fn wait(&mut self) {
        (&mut self.0).await;
    }
}

/// Returns the value of a header, or `None` if it is absent. Fails if the header is repeated or is
/// not ASCII text.
pub(crate) fn header<'a>(
    headers: &'a HeaderMap,
    name: &'static str,
) -> Result<Option<&'a str>, HttpError> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    let Ok(text) = value.to_str() else {
        return Err(HttpError::bad_request(format!(
            "{name}: the header contains characters that are not ASCII"
        )));
    };
    if values.next().is_some() {
        return Err(HttpError::bad_request(format!("{name}: the header occurs more than once")));
    }
    Ok(Some(text))
}

/// Fails if the query cannot be decoded. Otherwise [`query_pairs`] would turn a malformed prefix
/// into the empty prefix, which matches all streams.
pub(crate) fn check_query_encoding(uri: &Uri) -> Result<(), HttpError> {
    let query = uri.query().unwrap_or_default();
    if percent_decode(query).is_none() {
        // The query is not quoted, because it may contain a token.
        return Err(HttpError::bad_request(
            "the query is not valid percent-encoded UTF-8: encode each % as %25",
        ));
    }
    Ok(())
}

/// Returns the decoded name-value pairs in the query string. A name or value that cannot be decoded
/// becomes an empty string.
pub(crate) fn query_pairs(uri: &Uri) -> impl Iterator<Item = (String, String)> {
    let fields = uri.query().unwrap_or_default().split('&').filter(|field| !field.is_empty());
    fields.map(|field| {
        let (name, value) = field.split_once('=').unwrap_or((field, ""));
        (decode_query_text(name), decode_query_text(value))
    })
}

fn decode_query_text(text: &str) -> String {
    // In queries, `+` stands for a space.
    percent_decode(&text.replace('+', " ")).unwrap_or_default()
}

/// Replaces each `%XX` by its byte. `None` if a `%` lacks its two digits, or if the result is not
/// UTF-8.
pub(crate) fn percent_decode(text: &str) -> Option<String> {
    // `percent_decode_str` would leave a malformed escape as it is.
    for after_percent in text.split('%').skip(1) {
        let digits = after_percent.get(..2)?;
        if !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return None;
        }
    }
    Some(percent_decode_str(text).decode_utf8().ok()?.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_decoded() {
        assert_eq!(percent_decode("a%2Fb%C3%A9").as_deref(), Some("a/bé"));
        for wrong in ["%", "%2", "%zz", "%+1", "%ff"] {
            assert_eq!(percent_decode(wrong), None, "{wrong}");
        }
    }
}
