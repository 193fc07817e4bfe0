//! `tierkeep agent job DIR`: the life of an agent that a job has started for itself.
//!
//! The job (`python/tierkeep/_cluster/nodes/job_agent.py`) and the agent share these files in `DIR`:
//!
//! | file | meaning |
//! |---|---|
//! | `agent.toml` | the settings |
//! | `job.json` | the run, and the nodes of the job's last start |
//! | `lease` | locked by a trainer that uses the agent or is about to |
//! | `closed` | no restart is expected: that trainer has closed, `tierkeep run` ends, or `gc` runs |
//! | `ending` | no node expects a restart any more |
//! | `store` | somebody waits until the newest step is in all its tiers. The agent deletes it then |
//! | `unstored` | the step that had not arrived when the agent gave that up |
//! | `rack` | the node's failure domain, if the job has learnt it after the agent's start |
//!
//! # Invariants
//!
//! - The agent takes the lease before it ends. So a trainer that has the lease can rely on a live agent.
//! - The agents of a job end together, because each frees its memory only on the evidence of the others.
//! - Schedulers signal all processes of a job. SIGTERM only means that no restart will come, and the
//!   trainers can still save. SIGINT stops the agent at once, and leaves its memory to the next one.

mod phase;

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
    sync::Arc,
    thread::JoinHandle,
    time::Duration,
};

use tierkeep::{
    Error,
    agent::server::AgentServer,
    config::job::agent_lock_in,
    util::{
        clock::{Clock, Deadline, SystemClock},
        files::write_note,
        lock::{Ownership, is_held},
    },
};
use tokio::{signal::unix::Signal, time::timeout};

use self::phase::{Facts, Life, Phase};
use super::settings::Settings;
use crate::{cluster::Cluster, exit::Failure};

const ROUND: Duration = Duration::from_millis(100);
/// How long [`end_agent`] waits for the trainers on other nodes to end, and then for the agent.
const OTHERS_WITHIN: Duration = Duration::from_secs(5);
const AGENT_WITHIN: Duration = Duration::from_secs(30);

/// The label by which the other agents know this one's [`Phase`].
const PHASE: &str = "job";

/// See the module's documentation.
const CLOSED: &str = "closed";
const ENDING: &str = "ending";
pub(crate) const STORE: &str = "store";
pub(crate) const UNSTORED: &str = "unstored";
pub(crate) const RACK: &str = "rack";

/// The content of `job.json`.
#[derive(Debug, serde::Deserialize)]
pub(super) struct Job {
    #[serde(skip)]
    dir: PathBuf,
    pub(super) destination: PathBuf,
    nodes: Vec<String>,
    is_shared: bool,
    /// Nobody has asked for the agents, so their replicas take only spare memory.
    #[serde(default)]
    pub(super) is_optional: bool,
}

/// Runs the agent.
pub(crate) fn run(dir: &Path) -> Result<i32, Failure> {
    let settings = Settings::of_job(&dir.join("agent.toml"))?;
    crate::log::for_service();
    super::serve(&settings, Some(&Job::read(dir)?))
}

/// A new certificate and its key, in PEM. All agents of a job use it, and trust no other.
///
/// # Errors
/// The system has no random numbers.
pub fn certificate() -> tierkeep::Result<(String, String)> {
    let made = rcgen::generate_simple_self_signed(["tierkeep".to_owned()]);
    let made = made.map_err(|e| Error::Bug(format!("could not make a certificate: {e}")))?;
    Ok((made.cert.pem(), made.signing_key.serialize_pem()))
}

/// Lets the agent in `dir` know that no restart will come. The agent then frees its
/// memory and ends, together with the others.
pub(crate) fn end_agent(dir: &Path) {
    let is_alive = || is_held(&agent_lock_in(dir)).unwrap_or(false);
    if is_alive() && File::create(dir.join(CLOSED)).is_ok() {
        let [others, agent] =
            [OTHERS_WITHIN, AGENT_WITHIN].map(|it| Deadline::after(&SystemClock, it));
        let mut is_ending = false;
        while is_alive() && (if is_ending { agent } else { others }).left(&SystemClock).is_some() {
            is_ending |= dir.join(ENDING).exists();
            SystemClock.pause(ROUND / 2);
        }
    }
}

/// The same, unless a trainer uses the agent.
pub(crate) fn end_unused_agent(dir: &Path) {
    if !is_held(&dir.join("lease")).unwrap_or(true) {
        end_agent(dir);
    }
}

fn phases_of_others(cluster: &Cluster) -> Vec<Option<Phase>> {
    let others = cluster.members().into_iter().filter(|member| member.name != cluster.own());
    others.map(|member| Phase::of_label(member.labels.get(PHASE)?)).collect()
}

impl Job {
    fn read(dir: &Path) -> tierkeep::Result<Self> {
        let path = dir.join("job.json");
        let read = fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let what = format!("read {}", path.display());
        Ok(Self { dir: dir.into(), ..read.map_err(|source| Error::Io { what, source })? })
    }

    /// Each start of the job names its nodes in the file.
    pub(super) fn expect_nodes(&self, cluster: &Cluster) {
        let dir = self.dir.clone();
        cluster.expect(move || Some(Self::read(&dir).ok()?.nodes));
    }

    /// Returns the lease when the job is over. `idle` is how long the agent waits for a restart.
    pub(super) async fn until_over(
        &self,
        (host, cluster): (&Arc<AgentServer>, &Cluster),
        idle: Duration,
        terminated: &mut Signal,
    ) -> Ownership {
        let lease = self.dir.join("lease");
        let mut life = Life::begin(SystemClock.monotonic());
        let mut announced = None;
        let mut storing = None;
        loop {
            let is_signalled = timeout(ROUND, terminated.recv()).await.is_ok();
            // Another job needs the memory more than a restart that may never come.
            let is_displaced = host.review_spare_memory().unwrap_or_else(|e| {
                tracing::debug!("could not review the spare memory: {}", e.chain());
                false
            });
            self.store_on_request(host, &mut storing);
            let now = SystemClock.monotonic();
            let others = phases_of_others(cluster);
            let work = host.job_work(life.phase.is_over());
            let is_training = work.has_trainer || is_held(&lease).unwrap_or(false);
            // A copy never ends if it needs the shard of a lost node.
            let may_finish_copy = work.is_copying && !is_training && self.has_all_nodes(cluster);
            let facts = Facts {
                now,
                is_training,
                is_closed: self.dir.join(CLOSED).exists(),
                is_terminated: is_signalled || is_displaced,
                is_copying: may_finish_copy || work.is_rescuing || storing.is_some(),
                holds_steps: work.holds_steps,
                others,
            };
            life = life.next(&facts, idle);
            let rack = fs::read_to_string(self.dir.join(RACK)).ok();
            let news = (life.phase, life.has_left, rack.clone());
            if announced.as_ref() != Some(&news) {
                announced = Some(news);
                // The launcher may kill this agent at any moment now, and give the next start other nodes.
                let has_failed = !facts.is_training && !facts.is_closed;
                host.leave(has_failed.then_some("the job's trainers have ended"));
                self.announce(cluster, life, rack);
            }
            if life.may_end
                && let Ok(lease) = Ownership::take(&lease, "it", Duration::ZERO, &SystemClock)
            {
                return lease;
            }
        }
    }

    fn has_all_nodes(&self, cluster: &Cluster) -> bool {
        let is_alive = |node: &String| cluster.member(node).is_some();
        Self::read(&self.dir).is_ok_and(|job| job.nodes.iter().all(is_alive))
    }

    /// Lets the other agents and this node's trainer know how far this agent is.
    fn announce(&self, cluster: &Cluster, life: Life, rack: Option<String>) {
        let mut labels = BTreeMap::from([(PHASE.to_owned(), life.phase.label())]);
        labels.extend(rack.map(|rack| (RACK.to_owned(), rack)));
        cluster.announce(life.has_left.then_some("the job has left it"), Some(&labels));
        if life.phase.is_over() {
            let _ = File::create(self.dir.join(ENDING)); // Else `close` does not wait.
        }
    }

    /// Answers the file `store` on a thread, because that waits for the tiers and for other nodes.
    fn store_on_request(&self, host: &Arc<AgentServer>, storing: &mut Option<JoinHandle<()>>) {
        storing.take_if(|thread| thread.is_finished());
        if storing.is_some() || !self.dir.join(STORE).exists() {
            return;
        }
        let host = host.clone();
        let dir = self.dir.clone();
        let store = move || {
            let _ = fs::remove_file(dir.join(UNSTORED));
            if let Some(step) = host.store_newest_step() {
                let _ = write_note(&dir.join(UNSTORED), step.to_string().as_bytes());
            }
            let _ = fs::remove_file(dir.join(STORE));
        };
        // After a failure, the next round tries again.
        *storing = std::thread::Builder::new().name("tierkeep-store".into()).spawn(store).ok();
    }

    /// Deletes the agent's files after its end. The log stays if steps stay in RAM.
    pub(super) fn clear(&self, host: &AgentServer, _lease: &Ownership) {
        let is_shared = Self::read(&self.dir).is_ok_and(|job| job.is_shared);
        let cleared = host.clear_job(is_shared);
        match &cleared {
            Ok(true) => {}
            Ok(false) => {
                tracing::warn!(
                    "steps that are not stored anywhere else stay in RAM until the job restarts"
                )
            }
            Err(e) => tracing::warn!("could not clean up after the job: {}", e.chain()),
        }
        for entry in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let path = entry.path();
            if name != "lease" && (name != "agent.log" || matches!(cleared, Ok(true))) {
                let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
            }
        }
        // From here on, a new job may be using the directory.
        let _ = fs::remove_file(self.dir.join("lease"));
        let _ = fs::remove_dir(&self.dir);
    }
}
