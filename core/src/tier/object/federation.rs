//! Google's `external_account` credentials: a workload on another cloud, in another cluster or in CI uses the
//! identity that it has there. `object_store` does not know this kind.
//!
//! The credentials file says where the workload's own token is. Google exchanges that token for one of its
//! own. If the file names a service account, Google exchanges that one for a token of the account.
//!
//! # Invariants
//!
//! - The workload's token is read anew for each exchange, because it is short-lived.
//! - No token goes to a server without TLS, except on this machine, and none appears in an error.

use std::{collections::BTreeMap, fmt, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use object_store::{
    CredentialProvider,
    gcp::{GcpCredential, GoogleCloudStorageBuilder, GoogleConfigKey},
};
use reqwest::{RequestBuilder, Url, header::CONTENT_TYPE};
use serde::{Deserialize, de::DeserializeOwned};

use super::http::client;
use crate::{
    error::{Error, Result},
    util::{
        clock::{Clock, SystemClock},
        text::read_text,
    },
};

const SCOPE: &str = "https://www.googleapis.com/auth/cloud-platform";
/// Where `gcloud` puts the credentials of a user, below the home directory.
const USUAL_FILE: &str = ".config/gcloud/application_default_credentials.json";
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// How long before its end a token is exchanged anew.
const BEFORE_THE_END: Duration = Duration::from_secs(5 * 60);
/// How long tokens of service accounts are valid.
const LIFETIME: Duration = Duration::from_secs(3600);

/// The credentials file, as Google's tools write it.
#[derive(Deserialize)]
struct Account {
    audience: String,
    subject_token_type: String,
    token_url: String,
    service_account_impersonation_url: Option<String>,
    credential_source: Source,
    client_id: Option<String>,
    workforce_pool_user_project: Option<String>,
}

/// Where the workload's own token is.
#[derive(Deserialize)]
struct Source {
    file: Option<PathBuf>,
    url: Option<String>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    #[serde(default)]
    format: Format,
    /// Set if the workload is to sign a request with its keys of AWS.
    environment_id: Option<String>,
}

#[derive(Default, Deserialize)]
struct Format {
    /// `text` or `json`.
    #[serde(rename = "type")]
    kind: Option<String>,
    subject_token_field_name: Option<String>,
}

#[derive(Deserialize)]
struct Exchanged {
    access_token: String,
    expires_in: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Impersonated {
    access_token: String,
}

struct CachedToken {
    credential: Arc<GcpCredential>,
    /// By the monotonic clock.
    good_until: Duration,
}

/// The credentials of such an account.
pub(super) struct Federated {
    file: PathBuf,
    account: Account,
    http: reqwest::Client,
    got: tokio::sync::Mutex<Option<CachedToken>>,
}

impl fmt::Debug for Federated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Federated").field("file", &self.file).finish_non_exhaustive()
    }
}

/// The credentials of the file that `builder` uses, if it is of this kind.
///
/// # Errors
/// The file asks for something that tierkeep cannot do.
pub(super) fn federated(builder: &GoogleCloudStorageBuilder) -> Result<Option<Arc<Federated>>> {
    use GoogleConfigKey as Key;
    let setting = |key: Key| builder.get_config_value(&key);
    let others = [Key::ServiceAccount, Key::ServiceAccountKey, Key::BearerToken];
    if others.into_iter().any(|key| setting(key).is_some()) {
        return Ok(None);
    }
    let usual = || std::env::home_dir().map(|home| home.join(USUAL_FILE));
    let Some(file) = setting(Key::ApplicationCredentials).map(PathBuf::from).or_else(usual) else {
        return Ok(None);
    };
    #[derive(Deserialize)]
    struct Kind {
        r#type: String,
    }
    // The library reads the other kinds, and reports a file that cannot be read.
    let Ok(text) = read_text(&file) else { return Ok(None) };
    match serde_json::from_str::<Kind>(&text) {
        Ok(Kind { r#type }) if r#type == "external_account" => {}
        _ => return Ok(None),
    }
    let wrong = |why: String| Error::invalid(format!("{}: {why}", file.display()));
    let account: Account = serde_json::from_str(&text).map_err(|e| wrong(e.to_string()))?;
    account.check().map_err(wrong)?;
    let http = client(&|key| setting(Key::Client(key)), None)?;
    Ok(Some(Arc::new(Federated { file, account, http, got: tokio::sync::Mutex::default() })))
}

impl Account {
    fn check(&self) -> std::result::Result<(), String> {
        let source = &self.credential_source;
        if source.environment_id.is_some() || (source.file.is_none() && source.url.is_none()) {
            return Err("tierkeep reads the workload's token from a file or a URL, and this \
                        credential_source has neither: use a provider of type OIDC, or the key of a \
                        service account"
                .into());
        }
        if self.client_id.is_some() || self.workforce_pool_user_project.is_some() {
            return Err("these credentials belong to a person (a workforce pool): use those of a \
                        workload, or the key of a service account"
                .into());
        }
        let urls = [Some(&self.token_url), self.service_account_impersonation_url.as_ref()];
        for url in urls.into_iter().flatten() {
            let parsed = Url::parse(url).map_err(|e| format!("{url}: {e}"))?;
            let is_here = matches!(parsed.host_str(), Some("127.0.0.1" | "localhost"));
            if parsed.scheme() != "https" && !is_here {
                return Err(format!("{url}: must begin with https, because a token goes there"));
            }
        }
        Ok(())
    }
}

impl Source {
    fn token_in(&self, text: &str) -> std::result::Result<String, String> {
        if self.format.kind.as_deref() != Some("json") {
            return Ok(text.trim().to_owned());
        }
        let name = self.format.subject_token_field_name.as_deref().unwrap_or("access_token");
        let members: serde_json::Value =
            serde_json::from_str(text).map_err(|_| "the workload's token is not in JSON")?;
        let token = members.get(name).and_then(serde_json::Value::as_str);
        token.map(str::to_owned).ok_or_else(|| format!("the workload's token has no field {name}"))
    }
}

impl Federated {
    async fn subject_token(&self) -> std::result::Result<String, String> {
        let source = &self.account.credential_source;
        let text = match (&source.file, &source.url) {
            (Some(file), _) => read_text(file).map_err(|e| format!("{}: {e}", file.display()))?,
            (None, Some(url)) => {
                let request = source
                    .headers
                    .iter()
                    .fold(self.http.get(url), |request, (name, value)| request.header(name, value));
                answer(request).await.map_err(|e| format!("{url}: {e}"))?
            }
            (None, None) => return Err("there is no token".into()), // `Account::check` refused it.
        };
        source.token_in(&text)
    }

    async fn exchange(&self) -> std::result::Result<CachedToken, String> {
        let account = &self.account;
        let subject = self.subject_token().await?;
        let form = [
            ("grant_type", "urn:ietf:params:oauth:grant-type:token-exchange"),
            ("requested_token_type", "urn:ietf:params:oauth:token-type:access_token"),
            ("audience", &account.audience),
            ("scope", SCOPE),
            ("subject_token_type", &account.subject_token_type),
            ("subject_token", &subject),
        ];
        // A query is encoded as a form is.
        let encoded =
            Url::parse_with_params("http://localhost/", form).map_err(|e| e.to_string())?;
        let body = encoded.query().unwrap_or_default().to_owned();
        let request = self.http.post(&account.token_url).body(body);
        let request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let now = SystemClock.monotonic();
        let exchanged: Exchanged = parsed(&account.token_url, request).await?;
        let (bearer, lasts) = match &account.service_account_impersonation_url {
            None => {
                let lasts = exchanged.expires_in.map_or(LIFETIME, Duration::from_secs);
                (exchanged.access_token, lasts)
            }
            Some(url) => {
                let body =
                    format!(r#"{{"scope":["{SCOPE}"],"lifetime":"{}s"}}"#, LIFETIME.as_secs());
                let request = self.http.post(url).bearer_auth(exchanged.access_token).body(body);
                let request = request.header(CONTENT_TYPE, "application/json");
                (parsed::<Impersonated>(url, request).await?.access_token, LIFETIME)
            }
        };
        let good_until = now + lasts - BEFORE_THE_END.min(lasts / 2);
        Ok(CachedToken { credential: Arc::new(GcpCredential { bearer }), good_until })
    }
}

async fn parsed<T: DeserializeOwned>(
    url: &str,
    request: RequestBuilder,
) -> std::result::Result<T, String> {
    let text = answer(request).await.map_err(|e| format!("{url}: {e}"))?;
    // The error of the parser could repeat the token.
    serde_json::from_str(&text).map_err(|_| format!("{url} returned no token"))
}

/// The text of a successful answer. An error has the reason that the server gave.
async fn answer(request: RequestBuilder) -> std::result::Result<String, String> {
    let failed = |e: reqwest::Error| e.without_url().to_string();
    let answer = request.timeout(ANSWER_WITHIN).send().await.map_err(failed)?;
    let status = answer.status();
    let text = answer.text().await.map_err(failed)?;
    if status.is_success() {
        Ok(text)
    } else {
        Err(format!("{status}: {}", text.chars().take(300).collect::<String>()))
    }
}

#[async_trait]
impl CredentialProvider for Federated {
    type Credential = GcpCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<GcpCredential>> {
        // Hold the lock, so that parallel requests wait for one exchange.
        let mut got = self.got.lock().await;
        if let Some(CachedToken { credential, good_until }) = &*got
            && SystemClock.monotonic() < *good_until
        {
            return Ok(credential.clone());
        }
        let failed = |why: String| object_store::Error::Unauthenticated {
            path: self.file.display().to_string(),
            source: why.into(),
        };
        let fresh = self.exchange().await.map_err(failed)?;
        Ok(got.insert(fresh).credential.clone())
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)] // Files of a test need not be durable.
mod tests {
    use std::{
        io::{Read, Write},
        net::TcpListener,
    };

    use super::{
        super::runtime::{hands, wait},
        *,
    };

    /// Answers one request after the other. Returns its address, and what it was asked.
    fn server(answers: Vec<&'static str>) -> (String, std::thread::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let url = format!("http://{}", listener.local_addr().expect("address"));
        let asked = std::thread::spawn(move || {
            let answer = |text: &str| {
                let (mut socket, _) = listener.accept().expect("accept");
                let mut bytes = Vec::new();
                let mut block = [0; 4096];
                let request = loop {
                    let count = socket.read(&mut block).expect("read");
                    bytes.extend_from_slice(&block[..count]);
                    let text = String::from_utf8_lossy(&bytes).into_owned();
                    let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
                    let len = head.lines().find_map(|line| {
                        line.to_ascii_lowercase().strip_prefix("content-length: ")?.parse().ok()
                    });
                    if body.len() >= len.unwrap_or(0) {
                        break text;
                    }
                };
                let (status, text) = text.split_once(' ').expect("a status");
                let len = text.len();
                write!(
                    socket,
                    "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {len}\r\n\r\n{text}"
                )
                .expect("write");
                request
            };
            answers.into_iter().map(answer).collect()
        });
        (url, asked)
    }

    fn file(dir: &tempfile::TempDir, text: &str) -> GoogleCloudStorageBuilder {
        let path = dir.path().join("credentials.json");
        std::fs::write(&path, text).expect("write");
        GoogleCloudStorageBuilder::new()
            .with_application_credentials(path.to_str().expect("a path"))
            .with_config(GoogleConfigKey::Client("allow_http".parse().expect("key")), "true")
    }

    fn credentials(url: &str, source: &str, more: &str) -> String {
        format!(
            r#"{{"type": "external_account", "audience": "//iam.googleapis.com/pool",
                "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
                "token_url": "{url}/token", {more}
                "credential_source": {source}}}"#
        )
    }

    #[test]
    fn workload_token_is_exchanged_for_a_service_account_token() {
        hands();
        let dir = tempfile::tempdir().expect("directory");
        let token = dir.path().join("token");
        std::fs::write(&token, "mine & only\n").expect("write");
        let (url, asked) = server(vec![
            r#"200 {"access_token": "pool's", "expires_in": 3600, "token_type": "Bearer"}"#,
            r#"200 {"accessToken": "account's", "expireTime": "2999-01-01T00:00:00Z"}"#,
        ]);
        let more =
            format!(r#""service_account_impersonation_url": "{url}/trainer:generateAccessToken","#);
        let source = format!(r#"{{"file": "{}"}}"#, token.display());
        let found =
            federated(&file(&dir, &credentials(&url, &source, &more))).expect("credentials");
        let found = found.expect("of this kind");
        for _ in 0..3 {
            assert_eq!(wait(found.get_credential()).expect("a token").bearer, "account's");
        }
        let asked = asked.join().expect("two requests, not more");
        assert!(asked[0].starts_with("POST /token "), "{}", asked[0]);
        assert!(asked[0].contains("subject_token=mine+%26+only"), "{}", asked[0]);
        assert!(asked[0].contains("audience=%2F%2Fiam.googleapis.com%2Fpool"), "{}", asked[0]);
        assert!(asked[1].starts_with("POST /trainer:generateAccessToken "), "{}", asked[1]);
        assert!(asked[1].to_ascii_lowercase().contains("authorization: bearer pool's"));
    }

    #[test]
    fn failed_token_exchange_reports_the_reason_without_the_token() {
        hands();
        let dir = tempfile::tempdir().expect("directory");
        let (url, asked) = server(vec![
            r#"200 {"value": "secret"}"#,
            r#"400 {"error": "invalid_grant", "error_description": "the token has expired"}"#,
        ]);
        let source = format!(
            r#"{{"url": "{url}/mine", "headers": {{"Metadata": "True"}},
                "format": {{"type": "json", "subject_token_field_name": "value"}}}}"#
        );
        let found = federated(&file(&dir, &credentials(&url, &source, ""))).expect("credentials");
        let e = wait(found.expect("of this kind").get_credential()).expect_err("refused");
        let text = format!("{e}");
        assert!(text.contains("the token has expired") && !text.contains("secret"), "{text}");
        let asked = asked.join().expect("both");
        assert!(asked[0].to_ascii_lowercase().contains("metadata: true"), "{}", asked[0]);
        assert!(asked[1].contains("subject_token=secret"), "{}", asked[1]);
    }

    #[test]
    fn unsupported_federation_config_is_rejected_at_startup() {
        hands();
        let dir = tempfile::tempdir().expect("directory");
        let refused = |url: &str, source: &str, more: &str| {
            let e = federated(&file(&dir, &credentials(url, source, more))).expect_err("refused");
            e.chain()
        };
        let here = "https://sts.googleapis.com/v1";
        let aws = r#"{"environment_id": "aws1", "url": "http://localhost/"}"#;
        assert!(refused(here, aws, "").contains("from a file or a URL"));
        assert!(
            refused(here, r#"{"executable": {"command": "x"}}"#, "")
                .contains("from a file or a URL")
        );
        let person = r#""workforce_pool_user_project": "1","#;
        assert!(refused(here, r#"{"file": "x"}"#, person).contains("workforce pool"));
        let plain = refused("http://sts.example", r#"{"file": "x"}"#, "");
        assert!(plain.contains("must begin with https"), "{plain}");
        let other = file(&dir, r#"{"type": "authorized_user"}"#);
        assert!(federated(&other).expect("the library's").is_none());
    }
}
