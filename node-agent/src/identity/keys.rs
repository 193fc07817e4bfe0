//! The public keys that verify a cluster's tokens: a JSON Web Key Set, from the API server, another address
//! or a file.
//!
//! # Invariants
//!
//! - A key that the cluster has withdrawn is no longer accepted an hour later, if the cluster answers.
//! - If the cluster does not answer, the last known keys stay in use, also for the next agent.
//! - Tokens with unknown keys cause at most one request in ten seconds.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use jsonwebtoken::jwk::{Jwk, JwkSet};
use tierkeep::{
    Error, Result,
    util::{files::write_note, text::decode},
};

use crate::kubernetes;

/// Keys are requested again after this time.
const FRESH: Duration = Duration::from_secs(3600);

/// The least time between two requests.
const AGAIN: Duration = Duration::from_secs(10);

/// Time limit of a request. A client process waits for it.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// Size limit of the key set. A cluster has two or three keys, of half a kilobyte each.
const BYTES_MAX: u64 = 1 << 20;

/// Where the keys come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// A file. It is read again every hour, and when it lacks a key.
    File(PathBuf),
    /// The API server of this pod's cluster, over HTTPS. The files in `dir` are the authority's certificate
    /// (`ca.crt`) and this pod's token (`token`).
    Api {
        /// The address of the keys.
        url: String,
        /// The directory with the two files.
        dir: PathBuf,
    },
    /// Another address, over HTTPS. This host must trust its certificate. It gets no token.
    Url(String),
}

#[derive(Debug, Default)]
struct State {
    keys: JwkSet,
    /// When the keys were requested last. `came` is when they arrived last.
    asked: Option<Duration>,
    came: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct Keys {
    source: Source,
    copy: PathBuf,
    /// Locked during a request, so that all callers wait for the same answer.
    state: Mutex<State>,
}

impl Keys {
    pub(super) fn new(source: Source, copy: PathBuf) -> Self {
        let keys = read(&copy).unwrap_or_default(); // There is no copy before the first agent.
        Self { source, copy, state: Mutex::new(State { keys, ..State::default() }) }
    }

    /// The key with the name `id`. `now` comes from a monotonic clock.
    ///
    /// # Errors
    /// The cluster has no key of this name, or does not answer.
    pub(super) fn find(&self, id: &str, now: Duration) -> Result<Jwk> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let since = |then: Option<Duration>| then.map(|then| now.saturating_sub(then));
        let is_old = since(state.came).is_none_or(|age| age >= FRESH);
        let may_ask = since(state.asked).is_none_or(|age| age >= AGAIN);
        let mut away = None;
        if (is_old || state.keys.find(id).is_none()) && may_ask {
            state.asked = Some(now);
            match self.ask() {
                Ok(keys) => {
                    state.came = Some(now);
                    self.keep(&keys);
                    state.keys = keys;
                }
                Err(e) => {
                    tracing::warn!(
                        "could not read the keys of service accounts' tokens (token_keys): {}",
                        e.chain()
                    );
                    away = Some(e);
                }
            }
        }
        match (state.keys.find(id), away) {
            (Some(key), _) => Ok(key.clone()),
            (None, Some(e)) => Err(e),
            (None, None) => Err(super::invalid(
                "a token is signed with a key that this cluster does not publish: the token comes \
                 from another cluster, or is not genuine",
            )),
        }
    }

    fn ask(&self) -> Result<JwkSet> {
        match &self.source {
            Source::File(path) => {
                let what = format!("read {}", path.display());
                read(path).map_err(|source| Error::Io { what, source })
            }
            Source::Api { url, dir } => asked(url, fetch(url, Some(dir))),
            Source::Url(url) => asked(url, fetch(url, None)),
        }
    }

    /// Saves the keys for the next agent. If this fails, that agent has to request them.
    fn keep(&self, keys: &JwkSet) {
        if matches!(self.source, Source::File(_)) {
            return;
        }
        let bytes = serde_json::to_vec(keys).unwrap_or_default();
        if let Err(e) = write_note(&self.copy, &bytes) {
            tracing::warn!("could not save {}: {}", self.copy.display(), e.chain());
        }
    }
}

fn asked(url: &str, answer: anyhow::Result<JwkSet>) -> Result<JwkSet> {
    answer.map_err(|e| Error::Io {
        what: format!("ask {url}"),
        source: io::Error::other(format!("{e:#}")),
    })
}

fn read(path: &Path) -> io::Result<JwkSet> {
    use io::Read as _;
    let mut bytes = Vec::new();
    fs::File::open(path)?.take(BYTES_MAX).read_to_end(&mut bytes)?;
    serde_json::from_str(&decode(&bytes)).map_err(io::Error::other)
}

/// `api` is the directory with this pod's credentials, if `url` is on the API server of its cluster.
fn fetch(url: &str, api: Option<&Path>) -> anyhow::Result<JwkSet> {
    use io::Read as _;
    // An error means that the program which embeds this crate has set another provider. Either can check
    // certificates.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut client = reqwest::blocking::Client::builder()
        .timeout(ANSWER_WITHIN)
        .https_only(true)
        .redirect(reqwest::redirect::Policy::none());
    if let Some(dir) = api {
        client = client.no_proxy().tls_certs_only(kubernetes::authority(dir)?);
    }
    let mut request = client.build()?.get(url);
    if let Some(dir) = api {
        request = request.bearer_auth(kubernetes::token(dir)?);
    }
    let answer = request.send()?.error_for_status()?;
    let mut bytes = Vec::new();
    answer.take(BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}
