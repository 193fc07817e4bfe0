//! The setting `node_notices`: files and clouds' metadata services that announce the end of this machine.
//! In an agent, `leaving` acts on what they say. `tierkeep run` stops its command.
//!
//! # Invariants
//!
//! - The agent asks only the sources that the operator names, and only reads. It confirms no event, because
//!   that would make the cloud take the machine sooner.
//! - A source that fails keeps its last answer, and its failure is logged once.

use std::{fmt, io, path::PathBuf, time::Duration};

use anyhow::Context;
use reqwest::{Client, RequestBuilder, StatusCode, redirect::Policy};
use serde::Deserialize;
use tierkeep::util::parse;
use tokio::{
    sync::Semaphore,
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{
    given::{SettingValue, wrong},
    leaving::Leaving,
};
use crate::exit::Failure;

/// Where all three clouds have their metadata service.
const METADATA: &str = "http://169.254.169.254";

/// Time between two looks. Google and Azure give 30 seconds of notice.
const LOOK: Duration = Duration::from_secs(1);

/// How long a source may take. An agent that is being upgraded waits this long for a silent one.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// A place where a notice may appear. A cloud has the address of its metadata service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// The node leaves while this file exists.
    File(PathBuf),
    Aws(String),
    Gcp(String),
    Azure(String),
}

impl Source {
    fn parse(word: &str) -> Option<Self> {
        if let Some(path) = parse::path(word).ok().filter(|path| path.is_absolute()) {
            return Some(Self::File(path));
        }
        let (cloud, url) = word.split_once('=').unwrap_or((word, METADATA));
        reqwest::Url::parse(url).ok().filter(|url| url.scheme() == "http")?;
        let url = url.trim_end_matches('/').to_owned();
        match cloud {
            "aws" => Some(Self::Aws(url)),
            "gcp" => Some(Self::Gcp(url)),
            "azure" => Some(Self::Azure(url)),
            _ => None,
        }
    }

    /// Why the node leaves, or `None` if there is no notice.
    async fn read(&self, client: &Client) -> anyhow::Result<Option<String>> {
        match self {
            Self::File(path) => {
                let why = format!("the file {} exists", path.display());
                // A mount that hangs must not take more than one of the agent's threads.
                static ONE: Semaphore = Semaphore::const_new(1);
                let path = path.clone();
                let turn = ONE.acquire().await?;
                let (exists, _turn) = spawn_blocking(move || (path.try_exists(), turn)).await?;
                Ok(exists?.then_some(why))
            }
            Self::Aws(url) => aws(client, url).await,
            Self::Gcp(url) => gcp(client, url).await,
            Self::Azure(url) => azure(client, url).await,
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => path.display().fmt(f),
            Self::Aws(url) => write!(f, "aws={url}"),
            Self::Gcp(url) => write!(f, "gcp={url}"),
            Self::Azure(url) => write!(f, "azure={url}"),
        }
    }
}

pub(super) fn settings(given: Option<&SettingValue>) -> Result<Vec<Source>, Failure> {
    let Some(given) = given else { return Ok(Vec::new()) };
    let words = parse::list_of(&given.text, |word| Source::parse(word).is_some()).into_iter();
    let source = |word| {
        let why = format!("{word} is not aws, gcp, azure or an absolute path");
        let hint = "as in aws, /run/node-ends, or aws=http://[fd00:ec2::254] for another address";
        Source::parse(word).ok_or_else(|| wrong("node_notices", given, &why, hint))
    };
    words.map(source).collect()
}

/// The value that `--check-config` prints.
pub(super) fn words(sources: &[Source]) -> String {
    let all: Vec<String> = sources.iter().map(Source::to_string).collect();
    if all.is_empty() { "none".into() } else { all.join(",") }
}

/// A source, and what it said last.
struct WatchedSource {
    source: Source,
    why: Option<String>,
    fails: bool,
}

/// Looks at the sources.
pub(super) struct Notices {
    client: Client,
    watched: Vec<WatchedSource>,
}

impl Notices {
    pub(super) fn new(sources: &[Source]) -> reqwest::Result<Self> {
        // An error means that a provider is installed already.
        let _ = rustls::crypto::ring::default_provider().install_default();
        // A proxy would answer for its own machine.
        let client = Client::builder().no_proxy().redirect(Policy::none()).tls_certs_only([]);
        let watch =
            |source: &Source| WatchedSource { source: source.clone(), why: None, fails: false };
        Ok(Self { client: client.build()?, watched: sources.iter().map(watch).collect() })
    }

    /// Looks every [`LOOK`]. Never returns.
    pub(super) async fn watch(&mut self, leaving: &Leaving) {
        while !self.watched.is_empty() {
            self.look(leaving).await;
            sleep(LOOK).await;
        }
        std::future::pending().await
    }

    /// Asks each source once.
    pub(super) async fn look(&mut self, leaving: &Leaving) {
        leaving.by_notice(self.read().await);
    }

    /// Why the node leaves, if a source has a notice.
    async fn read(&mut self) -> Option<String> {
        for WatchedSource { source, why, fails } in &mut self.watched {
            let reply = timeout(ANSWER_WITHIN, source.read(&self.client)).await;
            match reply.context("it does not answer").flatten() {
                Ok(reply) => {
                    if std::mem::take(fails) {
                        tracing::info!("reading notices from {source} again");
                    }
                    *why = reply;
                }
                Err(e) if !std::mem::replace(fails, true) => tracing::warn!(
                    "could not read notices from {source} ({e:#}), so tierkeep may miss a \
                     warning that this node will shut down: check node_notices"
                ),
                Err(_) => {}
            }
        }
        self.watched.iter().find_map(|one| one.why.clone())
    }
}

/// Calls `then` with the first notice from the sources that a `flag` names, in a thread of its own.
pub(crate) fn at_first_notice(flag: &str, then: fn(&str)) -> Result<(), Failure> {
    let sources =
        settings(Some(&SettingValue { text: flag.into(), from: "--node-notices".into() }))?;
    let failed = |source| tierkeep::Error::Io { what: "watch for notices".into(), source };
    Ok(spawn_watcher(&sources, then).map_err(failed)?)
}

fn spawn_watcher(sources: &[Source], then: fn(&str)) -> io::Result<()> {
    let mut notices = Notices::new(sources).map_err(io::Error::other)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let wait = async move {
        loop {
            match notices.read().await {
                Some(why) => break then(&why),
                None => sleep(LOOK).await,
            }
        }
    };
    std::thread::Builder::new().spawn(move || runtime.block_on(wait)).map(drop)
}

async fn text(request: RequestBuilder) -> anyhow::Result<String> {
    Ok(request.send().await?.error_for_status()?.text().await?.trim().to_owned())
}

/// The item `spot/instance-action` exists from two minutes before the end.
async fn aws(client: &Client, url: &str) -> anyhow::Result<Option<String>> {
    let token = client.put(format!("{url}/latest/api/token"));
    let token = text(token.header("X-aws-ec2-metadata-token-ttl-seconds", "60")).await?;
    let action = client.get(format!("{url}/latest/meta-data/spot/instance-action"));
    let answer = action.header("X-aws-ec2-metadata-token", token).send().await?;
    if answer.status() == StatusCode::NOT_FOUND {
        return Ok(None);
    }
    answer.error_for_status()?;
    Ok(Some("AWS takes this spot instance back".into()))
}

/// A machine with GPUs cannot migrate, so maintenance of its host ends it too.
async fn gcp(client: &Client, url: &str) -> anyhow::Result<Option<String>> {
    let item = |name: &str| {
        let request = client.get(format!("{url}/computeMetadata/v1/instance/{name}"));
        text(request.header("Metadata-Flavor", "Google"))
    };
    if item("preempted").await? == "TRUE" {
        return Ok(Some("Google Cloud has preempted it".into()));
    }
    let ends = item("maintenance-event").await? == "TERMINATE_ON_HOST_MAINTENANCE";
    Ok(ends.then(|| "Google Cloud stops it for maintenance".into()))
}

/// A machine sees the events of its whole scale set. A `Freeze` keeps its RAM.
async fn azure(client: &Client, url: &str) -> anyhow::Result<Option<String>> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Schedule {
        events: Vec<Event>,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Event {
        event_type: String,
        resources: Vec<String>,
    }
    let item = |path| text(client.get(format!("{url}/metadata/{path}")).header("Metadata", "true"));
    let schedule = item("scheduledevents?api-version=2020-07-01").await?;
    let Schedule { mut events } = serde_json::from_str(&schedule)?;
    events.retain(|event| {
        ["Preempt", "Terminate", "Redeploy", "Reboot"].contains(&&*event.event_type)
    });
    if events.is_empty() {
        return Ok(None);
    }
    let me = item("instance/compute/name?api-version=2021-02-01&format=text").await?;
    let is_mine =
        |event: &&Event| event.resources.iter().any(|name| name.eq_ignore_ascii_case(&me));
    let mine = events.iter().find(is_mine);
    Ok(mine.map(|event| format!("Azure has scheduled the event {} for it", event.event_type)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preemption_notice_sources_are_validated_at_startup() {
        let read = |text| settings(Some(&SettingValue::of(text))).map(|sources| words(&sources));
        assert_eq!(read("").unwrap(), "none");
        assert_eq!(read("gcp, /run/ends").unwrap(), format!("gcp={METADATA},/run/ends"));
        assert_eq!(read("aws=http://[::1]:7/").unwrap(), "aws=http://[::1]:7");
        for bad in ["ec2", "run/ends", "aws=", "azure=localhost:7", "gcp=https://localhost"] {
            let Err(Failure::Own { why, .. }) = read(bad) else { panic!("{bad} was taken") };
            assert!(why.contains("is not aws, gcp, azure or an absolute path"), "{why}");
        }
    }
}
