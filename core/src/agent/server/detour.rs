//! Runs the two loops that a job's own agent needs for its way around the network (`cluster::detour`).

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use super::peers::PeerService;
use crate::{
    cluster::{
        Network,
        detour::{Detour, ROUND},
        mailbox::Mailbox,
    },
    util::{
        clock::{Clock, SystemClock},
        thread,
    },
};

/// Adds that way to `network`. The loops end with the agent.
pub(super) fn add(service: &Arc<PeerService>, network: Arc<dyn Network>) -> Arc<dyn Network> {
    let detour = Arc::new(Detour::new(network));
    for turn in [serve, check] {
        let service = Arc::downgrade(service);
        let detour = detour.clone();
        let run = move || {
            while let Some(pause) = Weak::upgrade(&service).map(|it| turn(&it, &detour)) {
                SystemClock.pause(pause.unwrap_or(ROUND));
            }
        };
        if let Err(e) = thread::try_spawn("tierkeep-detour", run) {
            tracing::error!("could not start a thread for requests around the network: {e}");
        }
    }
    detour
}

fn serve(service: &Arc<PeerService>, detour: &Detour) -> Option<Duration> {
    let ranks = service.node.hosted_ranks();
    let (hosted, (record, _)) = ranks.iter().find_map(|it| Some((it, it.session.running()?)))?;
    let storage = &hosted.session.storage;
    // Only a job on a shared folder has optional replicas.
    let has_folder = service.node.cluster.optional_replicas.are_optional();
    let bucket = if has_folder { None } else { Some(storage.bucket.clone()?) };
    let mailbox = Mailbox::new(&storage.config.home(), bucket, &record.attempt);
    let service = service.clone();
    Some(detour.serve(mailbox, move |request| service.answer(request)))
}

fn check(service: &Arc<PeerService>, detour: &Detour) -> Option<Duration> {
    let ranks = service.node.hosted_ranks();
    // After a job has died with one of its nodes, nothing more is written for that node.
    let hosted = ranks.iter().find(|hosted| hosted.trainer().is_some() || detour.is_split())?;
    let peers = hosted.session.storage.peers.as_ref()?;
    let missing = hosted.session.running()?.1.missing_nodes();
    detour.check(&peers.location, missing);
    None
}
