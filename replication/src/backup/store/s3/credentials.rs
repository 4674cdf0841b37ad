//! Loads S3 credentials from the shared credentials file, which `aws configure` writes.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use object_store::CredentialProvider;
use object_store::aws::{AmazonS3Builder, AwsCredential};
use parking_lot::Mutex;

/// Environment variables that select a credential source other than the file.
const OTHER_CREDENTIAL_VARIABLES: [&str; 4] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
];

/// Configures the credentials from the file, unless the environment selects another source. Without
/// any keys, the builder falls back to the machine's IAM role. Fails if that fallback is disabled.
pub(super) fn configure(builder: AmazonS3Builder) -> Result<AmazonS3Builder, &'static str> {
    if OTHER_CREDENTIAL_VARIABLES.iter().any(|name| std::env::var_os(name).is_some()) {
        return Ok(builder);
    }
    if let Some(keys) = load_credentials_file() {
        let provider = FileCredentialProvider(Mutex::new(Arc::new(keys)));
        return Ok(builder.with_credentials(Arc::new(provider)));
    }
    let is_role_disabled = std::env::var("AWS_EC2_METADATA_DISABLED")
        .is_ok_and(|value| value.eq_ignore_ascii_case("true"));
    if is_role_disabled {
        return Err("no S3 credentials found: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY");
    }
    Ok(builder)
}

/// Provides the credentials from the file. The file is reread for each request, because other
/// programs rotate the keys. If the file contains no keys, the last known keys are used.
#[derive(Debug)]
struct FileCredentialProvider(Mutex<Arc<AwsCredential>>);

impl CredentialProvider for FileCredentialProvider {
    type Credential = AwsCredential;

    fn get_credential<'a, 'f>(
        &'a self,
    ) -> Pin<Box<dyn Future<Output = object_store::Result<Arc<AwsCredential>>> + Send + 'f>>
    where
        'a: 'f,
        Self: 'f,
    {
        let mut last = self.0.lock();
        if let Some(keys) = load_credentials_file() {
            *last = Arc::new(keys);
        }
        Box::pin(std::future::ready(Ok(Arc::clone(&last))))
    }
}

fn load_credentials_file() -> Option<AwsCredential> {
    let path = std::env::var_os("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from);
    let home = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".aws/credentials"));
    let text = std::fs::read_to_string(path.or_else(home)?).ok()?;
    let profile = std::env::var("AWS_PROFILE").unwrap_or_else(|_| "default".to_owned());
    parse_profile(&text, &profile)
}

/// Parses the credentials in the section `[profile]` of an INI file.
fn parse_profile(text: &str, profile: &str) -> Option<AwsCredential> {
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    let header = |line: &str| Some(line.strip_prefix('[')?.strip_suffix(']')?.trim().to_owned());
    let section = lines.skip_while(|line| header(line).as_deref() != Some(profile)).skip(1);
    let section: Vec<_> = section.take_while(|line| !line.starts_with('[')).collect();
    let value = |name: &str| {
        let mut pairs = section.iter().filter_map(|line| line.split_once('='));
        let found = pairs.find(|(key, _)| key.trim().eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.trim().to_owned())
    };
    let key_id = value("aws_access_key_id")?;
    let secret_key = value("aws_secret_access_key")?;
    Some(AwsCredential { key_id, secret_key, token: value("aws_session_token") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_come_from_a_profile() {
        let text = "\u{feff}[default]\r\naws_access_key_id = a\r\naws_secret_access_key=b=\r\n\r\n\
                    [ other ]\nAWS_ACCESS_KEY_ID=c\naws_secret_access_key = d\naws_session_token = e\n";
        let keys = |id: &str, key: &str, token: Option<&str>| {
            let key_id = id.to_owned();
            let secret_key = key.to_owned();
            Some(AwsCredential { key_id, secret_key, token: token.map(str::to_owned) })
        };
        assert_eq!(parse_profile(text, "default"), keys("a", "b=", None));
        assert_eq!(parse_profile(text, "other"), keys("c", "d", Some("e")));
        assert_eq!(parse_profile(text, "third"), None);
    }
}
