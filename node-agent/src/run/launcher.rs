//! Finds this node's place in the job: from the flags, the launcher's arguments or the environment.
//!
//! # Invariants
//!
//! - A node of a job that is known to have several never counts as the only one.

use std::ffi::OsString;

use super::messages::Result;
use crate::{
    cli::FolderJob,
    exit::{Failure, USAGE},
};

/// The distance from the launcher's port. Jobs that share a host often take consecutive ports.
const PORT_OFFSET: u32 = 100;

/// Variables with the number of copies of this command, and with the number of this one.
const VARIABLES: [(&str, &str); 8] = [
    ("PET_NNODES", "PET_NODE_RANK"),
    ("NNODES", "NODE_RANK"),
    ("WORLD_SIZE", "RANK"),
    ("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_RANK"),
    ("PMI_SIZE", "PMI_RANK"),
    ("SLURM_STEP_NUM_TASKS", "SLURM_PROCID"),
    ("JAX_NUM_PROCESSES", "JAX_PROCESS_ID"),
    ("LWS_GROUP_SIZE", "LWS_WORKER_INDEX"),
];

#[derive(Debug)]
pub(super) struct Position {
    pub(super) rank: u32,
    pub(super) nodes: u32,
    /// `HOST:PORT` of node 0. Empty for a single node.
    pub(super) coordinator: String,
}

/// The same for a node that may have no rank, as with a rendezvous of torchrun.
pub(super) struct Meeting {
    pub(super) rank: Option<u32>,
    pub(super) nodes: u32,
    pub(super) coordinator: String,
}

impl Position {
    pub(super) fn meeting(&self) -> Meeting {
        Meeting { rank: Some(self.rank), nodes: self.nodes, coordinator: self.coordinator.clone() }
    }
}

pub(super) fn nodes_in_variables() -> Option<String> {
    variable(&VARIABLES.map(|pair| pair.0))
}

/// Without a `command`, only `--nodes` makes a job of several nodes.
pub(super) fn position(job: &FolderJob, command: &[OsString]) -> Result<Position> {
    let Meeting { rank, nodes, coordinator } = find(job, command, true)?;
    Ok(Position { rank: rank.unwrap_or(0), nodes, coordinator })
}

pub(super) fn meeting(job: &FolderJob, command: &[OsString]) -> Result<Meeting> {
    find(job, command, false)
}

fn find(job: &FolderJob, command: &[OsString], needs_rank: bool) -> Result<Meeting> {
    let line = command.join(" ".as_ref()).to_string_lossy().into_owned();
    let words: Vec<_> =
        line.split([' ', '=', '\n', '\r', '\t', '\\']).filter(|word| !word.is_empty()).collect();
    let written = |names: &[&str]| {
        let pair = words.windows(2).find(|pair| names.contains(&&*pair[0].replace('_', "-")))?;
        Some(pair[1].trim_matches(['"', '\'']))
    };
    let argument = |names: &[&str]| {
        let value = written(names)?;
        match value.strip_prefix('$') {
            Some(name) => variable(&[name.trim_matches(['{', '}'])]), // Inside `sh -c`.
            None => Some(value.to_owned()),
        }
    };
    let wrong = |why: String| {
        let hint = "run this command once on each node, with --nodes, --node-rank and --coordinator; \
                    or pass --nodes 1 if only this node runs it and its folder has all files";
        Failure::own(USAGE, why, hint)
    };
    let number = |given: Option<u32>, text: Option<String>, what: &str| {
        let parse = |text: String| {
            let fixed = text.split_once(':').filter(|(least, most)| least == most);
            let number = fixed.map_or(&*text, |(least, _)| least).parse();
            number.map_err(|_| wrong(format!("{what} is {text:?}, but must be a fixed number")))
        };
        given.map(Ok).or_else(|| text.map(parse)).transpose()
    };
    // torchrun accepts abbreviations.
    let flags = ["--nnodes", "--nnode", "--nnod", "--nno", "--num-nodes", "--num-machines"];
    let nodes = argument(&flags)
        .or_else(nodes_in_variables)
        .or_else(|| written(&flags).map(Into::into)) // What only the shell can expand is refused.
        .filter(|_| !command.is_empty());
    let nodes = number(job.nodes, nodes, "the number of nodes")?.unwrap_or(1);
    if nodes == 1 && job.node_rank.unwrap_or(0) == 0 {
        return Ok(Meeting { rank: Some(0), nodes, coordinator: String::new() });
    }
    let fitting = VARIABLES.iter().filter(|pair| variable(&[pair.0]) == Some(nodes.to_string()));
    let rank = argument(&["--node-rank", "--machine-rank"])
        .or_else(|| fitting.filter_map(|pair| variable(&[pair.1])).next())
        .or_else(|| variable(&["NODE_RANK", "JOB_COMPLETION_INDEX"]));
    let rank = number(job.node_rank, rank, "the node's rank")?.filter(|rank| *rank < nodes);
    if needs_rank && rank.is_none() {
        let why = format!("the job has {nodes} nodes, but this node has no rank below {nodes}");
        return Err(wrong(why));
    }
    let master = || {
        let host = argument(&["--rdzv-endpoint", "--master-addr", "--main-process-ip"])
            .or_else(|| variable(&["PET_RDZV_ENDPOINT", "PET_MASTER_ADDR", "MASTER_ADDR"]))
            .or_else(|| variable(&["JAX_COORDINATOR_ADDRESS", "LWS_LEADER_ADDRESS"]))?;
        let port = argument(&["--master-port", "--main-process-port"])
            .or_else(|| variable(&["PET_MASTER_PORT", "MASTER_PORT"]));
        let split = host.rsplit_once(':').filter(|(it, _)| !it.contains(':') || it.ends_with(']'));
        let (host, port) = split.unwrap_or((&host, port.as_deref().unwrap_or("29500")));
        Some(format!("{host}:{}", u32::from(port.parse::<u16>().ok()?) + PORT_OFFSET))
    };
    let coordinator = job.coordinator.clone().or_else(master).ok_or_else(|| {
        wrong(format!("the job has {nodes} nodes, but the address of node 0 is unknown"))
    })?;
    Ok(Meeting { rank, nodes, coordinator })
}

/// The first of these variables that is set.
pub(super) fn variable(names: &[&str]) -> Option<String> {
    names.iter().find_map(|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
}
