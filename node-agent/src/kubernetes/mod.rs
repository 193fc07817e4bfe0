//! A client for the API server of the cluster that this agent's pod is in. It reads this node's Node, watches
//! it, and sets a few annotations on it.
//!
//! Only one object is watched, and each answer contains all of it, so no cache or reflector is needed.
//! [`node`] interprets a Node; [`watch`] decides when to ask for it. [`release`] and [`self_test`] are the
//! commands of the chart's hooks.
//!
//! # Invariants
//!
//! - The token goes only to this server, whose certificate must be signed by the cluster's authority.
//! - Token and authority are read from their files for each request, because the kubelet renews both.

pub(crate) mod node;
pub(crate) mod release;
pub(crate) mod self_test;
pub(crate) mod watch;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail};
use reqwest::{Certificate, Client, Response, StatusCode, redirect::Policy};
use serde_json::json;

use self::node::Node;

/// The server's address for pods, from the cluster's DNS.
pub(crate) const URL: &str = "https://kubernetes.default.svc";

/// Where the kubelet puts a pod's token and the authority's certificate.
pub(crate) const DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// The name by which the server knows who has set the annotations.
const MANAGER: &str = "tierkeep-agent";

/// The annotation that tells people why a node is kept.
pub(crate) const HELD: &str = "tierkeep.dev/held";

const CONNECT_WITHIN: Duration = Duration::from_secs(5);
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// The server ends a watch after this time, and the agent starts a new one.
const WATCH_FOR: Duration = Duration::from_secs(240);

/// Interval of TCP keepalive. It shows when the other end is gone without closing the connection.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// Size limit of a Node. It lists its images, which take hundreds of kilobytes at most.
const NODE_BYTES_MAX: usize = 4 << 20;

/// How to reach the API server.
#[derive(Clone, Debug)]
pub(crate) struct Api {
    pub(crate) url: String,
    pub(crate) dir: PathBuf,
}

/// A change of the Node.
#[derive(Debug)]
pub(crate) enum Change {
    /// The Node's new state.
    Is(Box<Node>),
    /// The Node was deleted.
    Deleted,
}

impl Api {
    fn client(&self, timeout: Option<Duration>) -> anyhow::Result<Client> {
        let mut client = Client::builder()
            .connect_timeout(CONNECT_WITHIN)
            .tcp_keepalive(KEEPALIVE)
            .https_only(true)
            .no_proxy() // A proxy for buckets does not lead to the cluster's own server.
            .redirect(Policy::none())
            .tls_certs_only(authority(&self.dir)?);
        if let Some(timeout) = timeout {
            client = client.timeout(timeout);
        }
        Ok(client.build()?)
    }

    fn at(&self, name: &str) -> String {
        format!("{}/api/v1/nodes/{name}", self.url)
    }

    /// Reads the Node; `None` if there is none of this name.
    pub(crate) async fn node(&self, name: &str) -> anyhow::Result<Option<Node>> {
        let request = self.client(Some(ANSWER_WITHIN))?.get(self.at(name));
        let answer = request.bearer_auth(token(&self.dir)?).send().await?;
        if answer.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        body(answer).await.map(Some)
    }

    /// Watches the Node. The first change is its state in the server's cache.
    ///
    /// The watch starts at version 0. The version of a quiet Node is older than the server's window for
    /// watches, and a watch without a version times out if etcd does not report its progress.
    pub(crate) async fn changes(&self, name: &str) -> anyhow::Result<Changes> {
        let query = [
            ("watch", "true"),
            ("fieldSelector", &format!("metadata.name={name}")),
            ("resourceVersion", "0"),
            ("timeoutSeconds", &WATCH_FOR.as_secs().to_string()),
        ];
        let query = query.map(|(key, value)| format!("{key}={value}")).join("&");
        // A little more than the time for which the server keeps the watch open.
        let client = self.client(Some(WATCH_FOR + ANSWER_WITHIN))?;
        let request = client.get(format!("{}/api/v1/nodes?{query}", self.url));
        let answer = good(request.bearer_auth(token(&self.dir)?).send().await?).await?;
        Ok(Changes { answer, read: Vec::new() })
    }

    /// Sets `annotations` on the Node, and removes all others that this agent has set before. An annotation
    /// that another client has set as well stays (server-side apply).
    ///
    /// # Errors
    /// Another client has given an annotation another value ([`is_conflict`]), or the server refuses or
    /// cannot be reached.
    pub(crate) async fn annotate(
        &self,
        name: &str,
        annotations: &BTreeMap<&str, String>,
    ) -> anyhow::Result<()> {
        let mut metadata = json!({ "name": name });
        if !annotations.is_empty() {
            metadata["annotations"] = json!(annotations);
        }
        let body = json!({ "apiVersion": "v1", "kind": "Node", "metadata": metadata });
        let url = format!("{}?fieldManager={MANAGER}", self.at(name));
        let request = self.client(Some(ANSWER_WITHIN))?.patch(url);
        let request = request
            .bearer_auth(token(&self.dir)?)
            .header("content-type", "application/apply-patch+yaml")
            .body(body.to_string()); // JSON is valid YAML.
        good(request.send().await?).await.map(drop)
    }
}

/// An open watch.
#[derive(Debug)]
pub(crate) struct Changes {
    answer: Response,
    read: Vec<u8>,
}

impl Changes {
    /// The next change. `None` if the watch has ended; the caller then reads the Node again.
    pub(crate) async fn next(&mut self) -> anyhow::Result<Option<Change>> {
        #[derive(serde::Deserialize)]
        struct Event {
            r#type: String,
            object: serde_json::Value,
        }
        loop {
            if let Some(end) = self.read.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.read.drain(..=end).collect();
                let Event { r#type, object } = serde_json::from_slice(&line)?;
                return match r#type.as_str() {
                    "ADDED" | "MODIFIED" => {
                        Ok(Some(Change::Is(Box::new(serde_json::from_value(object)?))))
                    }
                    "DELETED" => Ok(Some(Change::Deleted)),
                    "BOOKMARK" => continue,
                    _ => bail!("the watch failed: {}", object["message"]),
                };
            }
            let Some(more) = self.answer.chunk().await? else { return Ok(None) };
            self.read.extend_from_slice(&more);
            bounded(&self.read)?;
        }
    }
}

async fn body<T: serde::de::DeserializeOwned>(answer: Response) -> anyhow::Result<T> {
    let mut answer = good(answer).await?;
    let mut bytes = Vec::new();
    while let Some(more) = answer.chunk().await? {
        bytes.extend_from_slice(&more);
        bounded(&bytes)?;
    }
    serde_json::from_slice(&bytes).context("could not parse the API server's answer")
}

fn bounded(bytes: &[u8]) -> anyhow::Result<()> {
    if bytes.len() > NODE_BYTES_MAX {
        bail!("the Kubernetes Node object exceeds the limit of {NODE_BYTES_MAX} bytes");
    }
    Ok(())
}

/// Whether the server refused because another client has set another value.
pub(crate) fn is_conflict(error: &anyhow::Error) -> bool {
    error.downcast_ref::<Refused>().is_some_and(|refused| refused.status == StatusCode::CONFLICT)
}

/// An answer with which the server refuses a request.
#[derive(Debug)]
struct Refused {
    status: StatusCode,
    why: String,
}

impl std::fmt::Display for Refused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the API server answers {}: {}", self.status.as_u16(), self.why)
    }
}

impl std::error::Error for Refused {}

async fn good(answer: Response) -> anyhow::Result<Response> {
    let status = answer.status();
    if status.is_success() {
        return Ok(answer);
    }
    let body = answer.bytes().await.unwrap_or_default();
    let body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let why = body["message"].as_str().unwrap_or("no reason given").chars().take(500).collect();
    Err(Refused { status, why }.into())
}

/// The certificates of the authority that signs the server's certificate.
pub(crate) fn authority(dir: &Path) -> anyhow::Result<Vec<Certificate>> {
    // An error means that the program which embeds this crate has set another provider. Either can check
    // certificates.
    let _ = rustls::crypto::ring::default_provider().install_default();
    Ok(Certificate::from_pem_bundle(read(&dir.join("ca.crt"))?.as_bytes())?)
}

/// The token that this pod sends to the server.
pub(crate) fn token(dir: &Path) -> anyhow::Result<String> {
    Ok(read(&dir.join("token"))?.trim().to_owned())
}

fn read(path: &Path) -> anyhow::Result<String> {
    let bytes =
        std::fs::read(path).with_context(|| format!("could not read {}", path.display()))?;
    Ok(tierkeep::util::text::decode(&bytes).into_owned())
}
