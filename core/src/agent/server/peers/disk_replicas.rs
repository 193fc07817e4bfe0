//! Connects the disk replicas of runs (`persist::disk_replicas`) with the agent: its users, its limits and
//! its rounds.

use std::{path::PathBuf, sync::Arc};

use tierkeep_proto::peer::reply::Answer;

use crate::{
    agent::server::{AgentServer, NodeState},
    cluster::{Peers, RunLocation},
    error::{Error, Result},
    persist::disk_replicas::RunReplicas,
    util::thread,
};

impl AgentServer {
    /// Lists this node's runs in `dir`, so that the next agent shows and repairs them after a reboot,
    /// without a job. Call it after [`meet`](Self::meet). Only the first call has an effect.
    ///
    /// # Errors
    /// No thread could be started.
    pub fn list_runs_in(&self, dir: PathBuf) -> Result<()> {
        let node = self.node.clone();
        node.removals.keep_in(&dir);
        node.health.known.keep_in(dir.clone());
        self.node.disk_replicas.list_in(dir, move |run| drop(node.disk_replicas_of(run)))
    }
}

impl NodeState {
    /// `None` if this agent has no peers, or the run has no directory that the agent may use.
    pub(in crate::agent::server) fn disk_replicas_of(
        &self,
        location: &RunLocation,
    ) -> Option<Arc<RunReplicas>> {
        let tenants_dir = self.settings.tenancy.as_ref().map(|tenancy| &tenancy.disk_dir);
        let is_allowed = location.destination.is_absolute()
            && tenants_dir.is_none_or(|dir| location.destination.starts_with(dir));
        let network = self.network.get().filter(|_| is_allowed)?.clone();
        let peers = Peers { network, location: location.clone(), cluster: self.cluster.clone() };
        Some(self.disk_replicas.run(
            peers,
            &self.users.root_of(location.uid),
            self.disk_quotas(location),
        ))
    }

    pub(super) fn answer_disk_replicas(
        &self,
        location: &RunLocation,
        from: &str,
        request: &str,
    ) -> Result<Answer> {
        let run = self.disk_replicas_of(location).ok_or_else(|| {
            Error::invalid(format!(
                "this agent keeps no disk replicas in {}",
                location.destination.display()
            ))
        })?;
        run.answer(from, request, |newest| self.removals.check_attempt(location, newest))
    }

    /// Starts the checks that are due, each on a thread of its own. Touches no disk.
    pub(in crate::agent::server) fn check_disk_replicas(self: &Arc<Self>) {
        let Some(network) = self.network.get() else { return };
        for run in self.disk_replicas.due(&self.cluster.members(&**network)) {
            // The thread drops the node at once, because a repair may take long and outlive the agent.
            let node = self.clone();
            let checked = run.clone();
            let check = move || {
                let acts = node.act_as(checked.location());
                drop(node);
                if acts.is_ok() { checked.check() } else { checked.skip_check() }
            };
            if let Err(e) = thread::try_spawn("tierkeep-mirror", check) {
                tracing::error!("could not start a thread to check disk replicas: {e}");
                run.skip_check();
            }
        }
    }
}
