//! Checks that a job can save on its nodes, and gives it its own agents if it needs them.
//!
//! The Python package has that plan for every `Checkpointer`, so a process of it runs beside this one
//! (`python/tierkeep/_cluster/nodes/folder_job.py`). The stand-alone executable can only check.

use std::{
    io::{BufRead, BufReader, Write},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use serde::Deserialize;
use serde_json::{Value, json};
use tierkeep::{
    Config, Fallback,
    agent::client::{Agent, agent_of, ask_for_peers},
    checkpointer::folder,
    config::job::{agent_dir, needs_job_agents},
};

use super::{
    group::Group,
    launcher::variable,
    messages::{At, Result, failure},
};

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Message {
    Gather(Value),
    Error(String),
    Plan(Plan),
}

/// The settings that the plan changes.
#[derive(Deserialize)]
struct Plan {
    path: PathBuf,
    agent: Option<PathBuf>,
    replicas: Option<u32>,
    redundancy: Option<String>,
    disk_every: Option<u64>,
}

/// The Python process. It ends with its input.
pub(super) struct Planner(Child);

impl Planner {
    /// Changes `config` as the plan requires.
    pub(super) fn start(
        python: Option<&Path>,
        (group, coordinator): (&Group, &str),
        config: &mut Config,
    ) -> Result<Option<Self>> {
        let needs_agents = variable(&["TIERKEEP_AGENT"]).is_some_and(|agent| agent == "job")
            || needs_job_agents(&config.home());
        // An earlier start's agent may still own this node's rank.
        let has_old_agent = agent_dir(&config.ram_dir()).is_dir();
        if group.nodes == 1 && !needs_agents && !has_old_agent {
            return Ok(None);
        }
        let has_python = !group.gather(python.is_some())?.contains(&false);
        let Some(python) = python.filter(|_| has_python) else {
            return check(group, config, needs_agents).map(|()| None);
        };
        let mut command = Command::new(python);
        command.args(["-m", "tierkeep._cluster.nodes.folder_job"]).env("PYTHONSAFEPATH", "1");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut planner = Self(command.spawn().at("start", python)?);
        let bucket = config.bucket.as_ref();
        planner.send(json!({
            "path": config.destination.to_string_lossy(),
            "coordinator": coordinator,
            "rank": config.rank,
            "world_size": config.world,
            "savers": config.savers,
            "attempt_id": config.attempt_id,
            "ram_dir": config.ram_root.to_string_lossy(),
            "object": bucket.map(|bucket| &bucket.url),
            "storage_options": bucket.map(|bucket| &bucket.options),
        }));
        let output = planner.0.stdout.take().map(BufReader::new);
        for line in output.into_iter().flat_map(BufRead::lines).map_while(|line| line.ok()) {
            match serde_json::from_str(&line) {
                Ok(Message::Gather(own)) => planner.send(group.gather(own)?),
                Ok(Message::Error(why)) => return Err(failure(why)),
                Ok(Message::Plan(plan)) => {
                    (config.destination, config.agent) = (plan.path, plan.agent);
                    config.replicas = plan.replicas.or(config.replicas);
                    config.disk_every = plan.disk_every.unwrap_or(config.disk_every);
                    if let Some(redundancy) = plan.redundancy {
                        config.redundancy = redundancy.parse()?;
                    }
                    return Ok(Some(planner));
                }
                Err(_) => {} // Python's start-up files may print anything.
            }
        }
        Err(failure(format!("{} ended while it set up the job's agents", python.display())))
    }

    pub(super) fn send(&mut self, message: impl Into<Value>) {
        if let Some(input) = &mut self.0.stdin {
            // If the process has died, the agents still serve the job and end after it.
            let _ = input.write_all(format!("{}\n", message.into()).as_bytes());
        }
    }
}

impl Drop for Planner {
    fn drop(&mut self) {
        let _ = self.0.wait();
    }
}

/// Gives all nodes the same local folder for a run that has a bucket and a disk.
pub(super) fn choose_folder(group: &Group, config: &mut Config, fallback: Fallback) -> Result<()> {
    let mut with_agent = config.clone();
    if let Ok(Agent::At { socket, .. }) = agent_of(config, None) {
        with_agent.agent = Some(socket);
    }
    let views = group.gather(folder::claim(&with_agent))?;
    let mut choice = folder::choose(config, &views);
    if let Some(refusal) = choice.refusal.take().filter(|_| fallback == Fallback::Never) {
        return Err(failure(refusal));
    }
    choice.apply(config);
    Ok(())
}

fn check(group: &Group, config: &Config, needs_agents: bool) -> Result<()> {
    let has_peers = match agent_of(config, None)? {
        // Opening the rank waits for an agent that does not answer yet.
        Agent::At { socket, .. } => ask_for_peers(&socket, config.token_file.as_deref(), false)
            .is_none_or(|names| !names.is_empty()),
        _ => false,
    };
    let nodes = group.gather((has_peers, needs_agents))?;
    if nodes.iter().all(|node| node.0)
        || nodes.iter().all(|node| *node == (false, false))
            && !config.is_bucket_only()
            && group.owners(&config.home())?.iter().all(|owner| *owner == 0)
    {
        return Ok(());
    }
    Err(failure(
        "this job needs a connected agent on every node, or a RUN in a folder that all nodes share. \
         Or use the command from `pip install tierkeep`, which starts the job's own agents",
    ))
}
