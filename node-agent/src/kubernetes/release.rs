//! `tierkeep agent release-nodes`: removes the agents' annotations from all Nodes. The chart runs it after an
//! uninstall, because an agent loses its service account before it can withdraw them itself.
//!
//! An annotation that another client has set as well stays. The live agent of another release sees the change
//! in its watch, and sets its annotations again.

use std::{collections::BTreeMap, io::Write};

use anyhow::Context;
use serde::Deserialize;
use tokio::task::JoinSet;

use super::{ANSWER_WITHIN, Api, DIR, HELD, URL, body, node::Node, token};
use crate::{
    exit::{FAILED, Failure, OK},
    text,
};

/// Nodes in one page of the list. Those of a page are released at the same time.
const PAGE_NODES: usize = 50;

const METADATA_ONLY: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

#[derive(Deserialize)]
struct Page {
    metadata: Position,
    items: Option<Vec<Node>>,
}

#[derive(Deserialize)]
struct Position {
    /// Empty on the last page.
    #[serde(default, rename = "continue")]
    next: String,
}

pub(crate) fn run(out: &mut dyn Write) -> Result<i32, Failure> {
    let api = Api { url: URL.into(), dir: DIR.into() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let released = runtime.block_on(release_all(&api)).map_err(|e| {
        let hint = "see \"Leftovers after an uninstall\" in the chart's README";
        Failure::own(
            FAILED,
            format!("could not remove the agents' annotations from the Kubernetes Nodes: {e:#}"),
            hint,
        )
    })?;
    writeln!(out, "released {}", text::count(released, "Node"))?;
    Ok(OK)
}

async fn release_all(api: &Api) -> anyhow::Result<usize> {
    let mut released = 0;
    let mut next = String::new();
    loop {
        let query = [("limit", PAGE_NODES.to_string()), ("continue", next)];
        let url = reqwest::Url::parse_with_params(&format!("{}/api/v1/nodes", api.url), query)?;
        let request = api.client(Some(ANSWER_WITHIN))?.get(url).header("accept", METADATA_ONLY);
        let page: Page = body(request.bearer_auth(token(&api.dir)?).send().await?).await?;
        let mut requests = JoinSet::new();
        for node in page.items.into_iter().flatten().filter(|node| node.annotation(HELD).is_some())
        {
            let api = api.clone();
            let name = node.metadata.name;
            requests
                .spawn(async move { api.annotate(&name, &BTreeMap::new()).await.context(name) });
        }
        released += requests.len();
        requests.join_all().await.into_iter().collect::<anyhow::Result<()>>()?;
        next = page.metadata.next;
        if next.is_empty() {
            return Ok(released);
        }
    }
}
