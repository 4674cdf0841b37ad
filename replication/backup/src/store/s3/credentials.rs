//! Loads S3 credentials from the shared credentials file, which `aws configure` writes.
//!
//! Invariants
//!  S3KEYS-1. Only a missing file or profile leads to the machine's IAM role. Any other fault of
//!            the file is an error with its name, also after a rotation.
//!            Test: `a_faulty_file_of_keys_is_an_error` in cli/tests/commands/written_files.rs.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use cairnlog_client::text_file::decode_text;
use configparser::ini::{Ini, IniDefault};
use object_store::aws::{AmazonS3Builder, AwsCredential};
use object_store::{CredentialProvider, Error};

/// Environment variables that select a credential source other than the file.
const OTHER_CREDENTIAL_VARIABLES: [&str; 4] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
];
/// A program that rewrites the file in place leaves it incomplete for a moment. So a request reads
/// a faulty file a second time, after this delay.
const REWRITE_TIME: Duration = Duration::from_millis(500);
/// The section that the parser gives to the lines before the first header. No header has this name.
const NO_SECTION: &str = "\n";

/// Configures the credentials from the file, unless the environment selects another source. Without
/// any keys, the builder falls back to the machine's IAM role. Fails if that fallback is disabled.
pub(super) fn configure(builder: AmazonS3Builder) -> Result<AmazonS3Builder, String> {
    if OTHER_CREDENTIAL_VARIABLES.iter().any(|name| env::var_os(name).is_some()) {
        return Ok(builder);
    }
    let mut advice = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".to_owned();
    if let Some(file) = CredentialsFile::of_environment() {
        if file.load()?.is_some() {
            return Ok(builder.with_credentials(Arc::new(file)));
        }
        advice += &format!(", or add the profile [{}] to {}", file.profile, file.path.display());
    }
    let is_role_disabled =
        env::var("AWS_EC2_METADATA_DISABLED").is_ok_and(|value| value.eq_ignore_ascii_case("true"));
    if is_role_disabled {
        return Err(format!("no S3 credentials found: {advice}"));
    }
    Ok(builder)
}

/// A profile in a file. It is reread for each request, because other programs rotate the keys.
#[derive(Debug)]
struct CredentialsFile {
    path: PathBuf,
    profile: String,
}

impl CredentialsFile {
    fn of_environment() -> Option<CredentialsFile> {
        let path = match env::var_os("AWS_SHARED_CREDENTIALS_FILE") {
            Some(path) => PathBuf::from(path),
            None => {
                let home = PathBuf::from(env::var_os("HOME")?);
                // A service may inherit the `HOME` of another user, which it cannot enter.
                home.join(".").is_dir().then(|| home.join(".aws/credentials"))?
            }
        };
        let profile = env::var("AWS_PROFILE").unwrap_or_else(|_| "default".to_owned());
        Some(CredentialsFile { path, profile })
    }

    /// `None` if the file or the profile does not exist.
    fn load(&self) -> Result<Option<AwsCredential>, String> {
        match fs::read(&self.path).and_then(decode_text) {
            Ok(text) => parse_profile(&text, &self.profile).map_err(|fault| self.error(&fault)),
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                Ok(None)
            }
            Err(error) => Err(self.error(&error.to_string())),
        }
    }

    /// Reads the keys for a request. If that fails, tries once more after `REWRITE_TIME`.
    async fn current_keys(&self) -> Result<AwsCredential, String> {
        if let Ok(Some(keys)) = self.load() {
            return Ok(keys);
        }
        tokio::time::sleep(REWRITE_TIME).await;
        let gone = || self.error(&format!("the file or its profile [{}] is gone", self.profile));
        self.load()?.ok_or_else(gone)
    }

    /// The message for a fault of the file. It must end with the advice: a `StoreError` that ends
    /// with an error of the operating system would be blamed on the backup's object.
    fn error(&self, fault: &str) -> String {
        format!(
            "cannot use the S3 credentials in {}: {fault}. Correct the file, or set \
             AWS_SHARED_CREDENTIALS_FILE to another one",
            self.path.display()
        )
    }
}

impl CredentialProvider for CredentialsFile {
    type Credential = AwsCredential;

    fn get_credential<'a, 'f>(
        &'a self,
    ) -> Pin<Box<dyn Future<Output = object_store::Result<Arc<AwsCredential>>> + Send + 'f>>
    where
        'a: 'f,
        Self: 'f,
    {
        Box::pin(async move {
            let keys = self.current_keys().await;
            keys.map(Arc::new).map_err(|text| Error::Generic { store: "S3", source: text.into() })
        })
    }
}

/// Parses the credentials in the section `[profile]` of an INI file. `None` if there is no such
/// section, or if it says nothing about credentials. No error quotes the file.
fn parse_profile(text: &str, profile: &str) -> Result<Option<AwsCredential>, String> {
    let mut syntax = IniDefault::default();
    syntax.default_section = NO_SECTION.to_owned();
    // The names of profiles are case-sensitive, and a secret may contain `#` or `;`.
    syntax.case_sensitive = true;
    syntax.enable_inline_comments = false;
    // As for AWS's tools, a carriage return alone also ends a line.
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let sections = Ini::new_from_defaults(syntax).read(text)?;
    // The keys after a damaged header would replace those of the profile before it.
    if sections.values().flat_map(|section| section.values()).any(Option::is_none) {
        return Err("a line is neither `[profile]` nor `name = value`".to_owned());
    }

    let Some(section) = sections.get(profile) else {
        if sections.contains_key(NO_SECTION) {
            return Err(format!("it does not begin with the name of a profile, as in [{profile}]"));
        }
        return Ok(None);
    };
    // `aws configure` leaves such a profile on a machine that has an IAM role.
    if section.keys().all(|key| key == "region" || key == "output") {
        return Ok(None);
    }
    let optional = |name: &str| {
        let (_, value) = section.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
        value.clone().filter(|value| !value.is_empty())
    };
    let required =
        |name: &str| optional(name).ok_or_else(|| format!("the profile [{profile}] has no {name}"));
    let keys = AwsCredential {
        key_id: required("aws_access_key_id")?,
        secret_key: required("aws_secret_access_key")?,
        token: optional("aws_session_token"),
    };
    let is_quoted = |value: &String| value.starts_with(['"', '\'']) && value.ends_with(['"', '\'']);
    if [&keys.key_id, &keys.secret_key].into_iter().chain(&keys.token).any(is_quoted) {
        return Err(format!("a value of the profile [{profile}] is in quotes: remove them"));
    }
    // These two values become HTTP headers.
    let mut characters =
        keys.key_id.chars().chain(keys.token.iter().flat_map(|token| token.chars()));
    if let Some(character) = characters.find(|character| !character.is_ascii_graphic()) {
        return Err(format!(
            "aws_access_key_id or aws_session_token of the profile [{profile}] has the character \
             U+{:04X}. A comment needs a line of its own",
            u32::from(character)
        ));
    }
    Ok(Some(keys))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_come_from_a_profile() {
        let text = "; ours\r[default] # production\r\naws_access_key_id: a\r\n\
                    aws_secret_access_key=b=#;:\r\naws_session_token =\r\n\r\n\
                    [ Other ]\nAWS_ACCESS_KEY_ID=c\n  aws_secret_access_key = d\n\
                    aws_session_token = e\n";
        let keys = |id: &str, key: &str, token: Option<&str>| {
            let key_id = id.to_owned();
            let secret_key = key.to_owned();
            Ok(Some(AwsCredential { key_id, secret_key, token: token.map(str::to_owned) }))
        };
        assert_eq!(parse_profile(text, "default"), keys("a", "b=#;:", None));
        assert_eq!(parse_profile(text, "Other"), keys("c", "d", Some("e")));
        assert_eq!(parse_profile(text, "other"), Ok(None));
        assert_eq!(parse_profile("[default]\nregion = eu-west-1\n", "default"), Ok(None));
    }
}
