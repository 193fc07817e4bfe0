//! The credentials that S3 requests are signed with, and their renewal.
//!
//! A source returns credentials and usually knows when they expire. But a file may be replaced at any time, a
//! session may be revoked, and the store has its own clock. So the store decides: if it rejects the
//! credentials of a request, the source is asked again (it reads the files, runs the command or exchanges the
//! token anew), and the request is repeated.
//!
//! # Invariants
//!
//! - If many requests are rejected at the same time, only the first one asks the source again.
//!   The others use its result.
//! - A request fails only after a second rejection, with renewed credentials.

use std::{
    fmt,
    os::fd::OwnedFd,
    process::{Command, Output, Stdio},
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use object_store::{
    CredentialProvider,
    aws::{AwsCredential, AwsCredentialProvider},
};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal};
use serde::Deserialize;

use super::profile::{Keys, Lookup};
use crate::util::{
    clock::{Clock, SystemClock},
    notify::locked,
};

/// How long before their expiry credentials are renewed. If half their lifetime is shorter, that is used.
const BEFORE_THE_END: Duration = Duration::from_secs(5 * 60);
/// How long a `credential_process` may take. The user may have to answer a prompt.
const PROCESS_WITHIN: Duration = Duration::from_secs(60);

type Answer<T> = Result<T, object_store::Error>;
type Source = dyn Fn() -> Answer<AwsCredentialProvider> + Send + Sync;

/// Credentials whose source can be asked again.
pub(super) struct Credentials {
    source: Box<Source>,
    held: Mutex<CurrentProvider>,
}

struct CurrentProvider {
    provider: AwsCredentialProvider,
    /// How often the source was asked again.
    count: u64,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials")
    }
}

impl Credentials {
    /// `source` must return a provider with an empty cache.
    pub(super) fn new(
        source: impl Fn() -> Answer<AwsCredentialProvider> + Send + Sync + 'static,
    ) -> Answer<Self> {
        let held = Mutex::new(CurrentProvider { provider: source()?, count: 0 });
        Ok(Self { source: Box::new(source), held })
    }

    /// Identifies the credentials in use. Note this number before a request is signed, and pass it to
    /// [`renew`](Self::renew) if the request is rejected.
    pub(super) fn count(&self) -> u64 {
        locked(&self.held).count
    }

    /// Asks the source again, because the store rejected the credentials with this number.
    pub(super) fn renew(&self, refused: u64) {
        let mut held = locked(&self.held);
        if held.count != refused {
            return; // Another request has renewed them meanwhile.
        }
        match (self.source)() {
            Ok(provider) => {
                tracing::info!(
                    "the store refused the credentials: asking their source for new ones"
                );
                *held = CurrentProvider { provider, count: refused + 1 };
            }
            Err(e) => tracing::warn!("could not get new credentials: {e}"),
        }
    }
}

#[async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> Answer<Arc<AwsCredential>> {
        let provider = locked(&self.held).provider.clone();
        provider.get_credential().await
    }
}

/// The error of [`NoCredentials`].
pub(super) const METADATA_IS_DISABLED: &str = "the keys are missing, and AWS_EC2_METADATA_DISABLED \
    forbids asking this machine's metadata service for some: set AWS_ACCESS_KEY_ID and \
    AWS_SECRET_ACCESS_KEY, or add keys to the profile";

/// Takes the place of EC2's metadata service, if the user has disabled that.
#[derive(Debug)]
pub(super) struct NoCredentials;

#[async_trait]
impl CredentialProvider for NoCredentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> Answer<Arc<AwsCredential>> {
        // A `Generic` error would be retried.
        Err(object_store::Error::Unauthenticated {
            path: String::new(),
            source: METADATA_IS_DISABLED.into(),
        })
    }
}

/// Credentials of a profile that has its keys in a file, or gets them from a command.
#[derive(Debug)]
pub(super) struct ProfileCredentials {
    lookup: Lookup,
    got: tokio::sync::Mutex<Option<CachedCredential>>,
}

struct CachedCredential {
    credential: Arc<AwsCredential>,
    /// When to renew the credentials, by the monotonic clock. `None` if they do not expire.
    good_until: Option<Duration>,
}

impl fmt::Debug for CachedCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CachedCredential")
            .field("good_until", &self.good_until)
            .finish_non_exhaustive()
    }
}

impl ProfileCredentials {
    pub(super) fn new(lookup: Lookup) -> Self {
        Self { lookup, got: tokio::sync::Mutex::default() }
    }

    async fn ask(&self) -> Result<CachedCredential, String> {
        let profile = self.lookup.load().map_err(|e| e.chain())?;
        let source = format!("a key of the AWS profile {:?}", profile.name());
        let check =
            |key: String| super::settings::checked("key", &source, &key).map_err(|e| e.chain());
        let credential = |id, secret, token: Option<String>| {
            let token = token.map(check).transpose()?;
            Ok::<_, String>(Arc::new(AwsCredential {
                key_id: check(id)?,
                secret_key: check(secret)?,
                token,
            }))
        };
        match profile.keys().map_err(|e| e.chain())? {
            Keys::Static { id, secret, token } => Ok(CachedCredential {
                credential: credential(id, secret, token)?,
                good_until: None,
            }),
            Keys::Process(command) => {
                let failed =
                    |why| format!("credential_process of profile {:?} {why}", profile.name());
                let output = run(&command).await.map_err(failed)?;
                let good_until = output.good_until().map_err(failed)?;
                let ProcessOutput { access_key_id, secret_access_key, session_token, .. } = output;
                let credential = credential(access_key_id, secret_access_key, session_token)?;
                Ok(CachedCredential { credential, good_until })
            }
            Keys::WebIdentity { .. } | Keys::Elsewhere => {
                Err(format!("profile {:?} has no keys any more", profile.name()))
            }
        }
    }
}

#[async_trait]
impl CredentialProvider for ProfileCredentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> Answer<Arc<AwsCredential>> {
        // Hold the lock, so that parallel requests wait for one run of the command and do not each start one.
        let mut got = self.got.lock().await;
        let now = SystemClock.monotonic();
        if let Some(CachedCredential { credential, good_until }) = &*got
            && good_until.is_none_or(|until| now < until)
        {
            return Ok(credential.clone());
        }
        let failed = |why: String| object_store::Error::Generic { store: "S3", source: why.into() };
        let fresh = self.ask().await.map_err(failed)?;
        Ok(got.insert(fresh).credential.clone())
    }
}

/// The output of a `credential_process`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ProcessOutput {
    version: u32,
    access_key_id: String,
    secret_access_key: String,
    #[serde(default)]
    session_token: Option<String>,
    #[serde(default)]
    expiration: Option<String>,
}

impl ProcessOutput {
    /// Until when to use the credentials, by the monotonic clock.
    fn good_until(&self) -> Result<Option<Duration>, String> {
        let Some(text) = &self.expiration else { return Ok(None) };
        let end = chrono::DateTime::parse_from_rfc3339(text)
            .map_err(|e| format!("returned an Expiration that is not a valid date: {e}"))?;
        let end = u64::try_from(end.timestamp_millis()).unwrap_or(0);
        let left = Duration::from_millis(end.saturating_sub(SystemClock.unix_ms()));
        if left.is_zero() {
            return Err(format!("returned credentials that expired at {text}"));
        }
        Ok(Some(SystemClock.monotonic() + left - BEFORE_THE_END.min(left / 2)))
    }
}

/// Runs a `credential_process` and parses its output.
async fn run(command: &str) -> Result<ProcessOutput, String> {
    let words = shlex::split(command).unwrap_or_default();
    let (program, arguments) =
        words.split_first().ok_or("is not a command: a quote is left open")?;
    let child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|e| format!("could not run {program}: {e}"))?;
    let pid = Pid::from_child(&child);
    let handle: Option<OwnedFd> = pidfd_open(pid, PidfdFlags::empty()).ok();
    let output = tokio::task::spawn_blocking(move || child.wait_with_output());
    let Ok(ended) = tokio::time::timeout(PROCESS_WITHIN, output).await else {
        // It may have ended already.
        let _ = match handle {
            Some(handle) => pidfd_send_signal(&handle, Signal::KILL),
            None => kill_process(pid, Signal::KILL),
        };
        return Err(format!("did not answer within {} s", PROCESS_WITHIN.as_secs()));
    };
    let Output { status, stdout, stderr } = ended
        .map_err(|e| e.to_string())
        .and_then(|output| output.map_err(|e| e.to_string()))
        .map_err(|e| format!("could not be read: {e}"))?;
    if !status.success() {
        let words: String = String::from_utf8_lossy(&stderr).trim().chars().take(300).collect();
        return Err(format!("failed ({status}): {words}"));
    }
    // Do not repeat the output in the error, because it may contain secrets.
    let parsed: ProcessOutput = serde_json::from_slice(&stdout).map_err(|e| {
        format!("did not return credentials, at line {} column {}", e.line(), e.column())
    })?;
    if parsed.version != 1 {
        return Err(format!(
            "returned version {}, but tierkeep supports only version 1",
            parsed.version
        ));
    }
    Ok(parsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn until(expiration: &str) -> Result<Option<Duration>, String> {
        let text = format!(
            r#"{{"Version":1,"AccessKeyId":"K","SecretAccessKey":"s","Expiration":"{expiration}"}}"#
        );
        serde_json::from_str::<ProcessOutput>(&text).expect("it is understood").good_until()
    }

    #[test]
    fn credential_process_output_is_cached_until_shortly_before_expiry() {
        let now = SystemClock.monotonic();
        let far = until("2999-01-01T00:00:00+00:00").expect("a date").expect("an end");
        assert!(far > now + Duration::from_secs(1 << 30));
        let past = until("2001-01-01T00:00:00Z").expect_err("it ended");
        assert!(past.contains("expired at 2001"), "{past}");
        assert!(until("tomorrow").expect_err("no date").contains("not a valid date"));
    }

    #[derive(Debug)]
    struct Fixed(u64);

    #[async_trait]
    impl CredentialProvider for Fixed {
        type Credential = AwsCredential;
        async fn get_credential(&self) -> Answer<Arc<AwsCredential>> {
            unreachable!("nothing is signed here: {}", self.0)
        }
    }

    #[test]
    fn concurrent_rejected_requests_refresh_credentials_once() {
        let asked = Arc::new(Mutex::new(0));
        let count = asked.clone();
        let credentials = Credentials::new(move || {
            let mut count = locked(&count);
            *count += 1;
            Ok(Arc::new(Fixed(*count)) as AwsCredentialProvider)
        });
        let credentials = credentials.expect("credentials");
        let first = credentials.count();
        for _ in 0..32 {
            credentials.renew(first);
        }
        assert_eq!(*locked(&asked), 2, "at the start, and once for all");
        credentials.renew(credentials.count());
        assert_eq!(*locked(&asked), 3);
    }
}
