//! Runs the core's health check for the command, the status page and the metrics.
//!
//! # Invariants
//!
//! - However many clients poll a [`Recent`], it runs one check at a time, and pauses between checks.
//! - They never wait long for a node that hangs. They get the last result, or an error if that is stale.

use std::{sync::Arc, time::Duration};

use tierkeep::agent::server::{
    AgentServer,
    health::{Health, Scope},
};
use tierkeep_proto::control::{HealthReply, HealthRequest, health_server};
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, sleep, timeout},
};
use tonic::{Request, Response, Status};

use super::{blocking::BlockingCalls, run_ids::run_id};
use crate::cluster::Cluster;

const CHECK_WITHIN: Duration = Duration::from_secs(25);

/// The pause after a check is this many times as long as the check, within these limits.
const PAUSE: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// How long a client that polls waits for a new result.
const WAIT: Duration = Duration::from_millis(500);

/// How long it waits if the last result is stale, which it is after two slow scrapes.
const FIRST_WAIT: Duration = Duration::from_secs(4);
const STALE_AFTER: Duration = Duration::from_secs(150);

/// The health, or why it is not known.
pub(crate) type Checked = Result<Arc<Health>, String>;

/// The recent health of the runs in one scope.
#[derive(Clone)]
pub(super) struct Recent {
    asking: BlockingCalls,
    scope: Scope,
    turn: Arc<Mutex<()>>,
    last: watch::Sender<Option<(Instant, Checked)>>,
}

impl Recent {
    pub(super) fn new(host: &Arc<AgentServer>, scope: Scope) -> Self {
        let asking = BlockingCalls::new(host.clone(), 1);
        let last = watch::Sender::new(None);
        Self { asking, scope, turn: Arc::default(), last }
    }

    pub(super) async fn get(&self) -> Checked {
        let mut results = self.last.subscribe();
        let mut wait = Duration::ZERO;
        if let Ok(turn) = self.turn.clone().try_lock_owned() {
            let Self { asking, scope, last, .. } = self.clone();
            tokio::spawn(async move {
                let begun = Instant::now();
                let health = asking.ask(CHECK_WITHIN, move |host| host.health(scope, true)).await;
                last.send_replace(Some((begun, health.map(Arc::new).map_err(|e| e.chain()))));
                sleep((PAUSE * begun.elapsed()).clamp(PAUSE_MIN, PAUSE_MAX)).await;
                drop(turn);
            });
            wait = WAIT;
        }
        let last = || self.last.borrow().clone().filter(|(at, _)| at.elapsed() < STALE_AFTER);
        let _ = timeout(if last().is_some() { wait } else { FIRST_WAIT }, results.changed()).await;
        last().map_or_else(|| Err("still waiting for slow nodes or disks".into()), |last| last.1)
    }
}

/// The gRPC service.
pub(super) struct Service {
    asking: BlockingCalls,
    recent: Recent,
    cluster: Option<Arc<Cluster>>,
}

impl Service {
    pub(super) fn new(host: &Arc<AgentServer>, cluster: Option<Arc<Cluster>>) -> Self {
        Self {
            asking: BlockingCalls::new(host.clone(), 2),
            recent: Recent::new(host, Scope::Node),
            cluster,
        }
    }
}

#[tonic::async_trait]
impl health_server::Health for Service {
    async fn check(
        &self,
        request: Request<HealthRequest>,
    ) -> Result<Response<HealthReply>, Status> {
        let HealthRequest { cluster, recent } = request.into_inner();
        let scope = if cluster { Scope::Cluster } else { Scope::Node };
        let health = if recent {
            self.recent.get().await
        } else {
            let health = self.asking.ask(CHECK_WITHIN, move |host| host.health(scope, false)).await;
            health.map(Arc::new).map_err(|e| e.chain())
        };
        let mut health = Arc::unwrap_or_clone(health.map_err(Status::unavailable)?);
        for run in &mut health.runs {
            run.metrics_id = Some(run_id(self.cluster.as_deref(), &run.run));
        }
        let json = serde_json::to_string(&health);
        Ok(Response::new(HealthReply { json: json.map_err(|e| Status::internal(e.to_string()))? }))
    }
}
