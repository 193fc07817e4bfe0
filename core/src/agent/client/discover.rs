//! Finds the agent of this node, if there is one.
//!
//! # Invariants
//!
//! - A pod that was given an agent, by a token or by the socket's directory, never runs without one unless it
//!   is told to. Its run's directory exists only behind the agent, so it would start at step 0 and save into
//!   its container.
//! - A process whose run last used agents that gossip waits for a late agent, because other nodes may have
//!   the newest step.

use std::{
    ffi::OsStr,
    os::unix::{ffi::OsStrExt, fs::MetadataExt, net::UnixStream},
    path::{Path, PathBuf},
    time::Duration,
};

use tierkeep_proto::trainer::{Hello, Opened};

use super::handshake::{self, check_host_of};
use crate::{
    catalog::last_start::LastStart,
    config::{self, Config, job::JOB_AGENTS, token_file},
    error::{Error, Result},
    tier::disk::DiskTier,
    util::{
        clock::{Clock, Deadline, SystemClock},
        events::EventLog,
        parse,
    },
};

/// The socket of a node's agent that root runs.
const SYSTEM_SOCKET: &str = "/run/tierkeep/agent.sock";

/// What to do if a trainer's pod finds no agent on its node.
pub const NO_AGENT_ON_KUBERNETES: &str = "`kubectl get daemonsets,pods --all-namespaces --output wide \
     --selector app.kubernetes.io/name=tierkeep` shows the agents. If this node has none, add its taints to \
     the chart's `extraTolerations`, or match its labels with `nodeSelector` and `accelerators`";

/// Whether a trainer has an agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Agent {
    /// There is one at this socket.
    At {
        /// The socket.
        socket: PathBuf,
        /// True if an argument or `TIERKEEP_AGENT` names this socket. False if it was found.
        named: bool,
    },
    /// There is none: nobody has named one, and nobody listens at the default sockets.
    None {
        /// The sockets that were tried.
        looked: Vec<PathBuf>,
        /// A socket that exists, but whose agent is gone.
        gone: Option<PathBuf>,
    },
    /// The user does not want one.
    Off,
}

impl Agent {
    /// Reports that there is no agent, unless the user wants none.
    pub(crate) fn report(&self, event_log: &EventLog) {
        match self {
            Self::None { gone: Some(socket), .. } => {
                let text = format!(
                    "the agent at {} does not answer: this process continues without an agent, \
                     and if the process dies, its steps in RAM do not reach the disk",
                    socket.display()
                );
                event_log.warn("embedded", None, text);
            }
            Self::None { looked, .. } => {
                let looked: Vec<_> = looked.iter().map(|s| s.display().to_string()).collect();
                let text = format!(
                    "no agent listens at {}: this process continues without an agent",
                    looked.join(" or ")
                );
                event_log.info("embedded", None, text);
            }
            Self::At { .. } | Self::Off => {}
        }
    }
}

/// The sockets that are tried if nobody names one: the node's, then this user's.
#[must_use]
pub(crate) fn default_sockets() -> Vec<PathBuf> {
    vec![SYSTEM_SOCKET.into(), config::ram_root(None).join("agent.sock")]
}

/// An agent that is being upgraded is back within this time.
const UPGRADE: Duration = Duration::from_secs(3);

/// Finds the agent: `requested`, else `TIERKEEP_AGENT`, else the first default socket at which somebody
/// listens. `off` (or `0`, `none`) means no agent. This does not check whether a named agent answers.
///
/// # Errors
/// The named socket is not an absolute path.
pub fn find_agent(requested: Option<&OsStr>) -> Result<Agent> {
    let variable = std::env::var_os("TIERKEEP_AGENT").filter(|value| !value.is_empty());
    if let Some(named) = requested.map(OsStr::to_owned).or(variable).filter(|named| named != "job")
    {
        if parse::is_off(&named) {
            return Ok(Agent::Off);
        }
        let socket = parse::path(&named)?;
        if !socket.is_absolute() {
            return Err(Error::invalid(format!(
                "TIERKEEP_AGENT (agent=) is {}: must be the absolute path of the agent's socket, \
                 or \"off\"",
                named.display()
            )));
        }
        return Ok(Agent::At { socket, named: true });
    }
    let looked = default_sockets();
    let mut gone = None;
    for socket in &looked {
        match listens(socket, Duration::ZERO) {
            Ok(()) if is_trusted(socket) => {
                return Ok(Agent::At { socket: socket.clone(), named: false });
            }
            Err(e) if e.kind() == std::io::ErrorKind::ConnectionRefused => {
                gone.get_or_insert(socket.clone());
            }
            _ => {}
        }
    }
    match gone {
        Some(socket) if listens(&socket, UPGRADE).is_ok() && is_trusted(&socket) => {
            Ok(Agent::At { socket, named: false })
        }
        gone => Ok(Agent::None { looked, gone }),
    }
}

/// The agent that a rank with this configuration uses: as [`find_agent`], but a pod that was given an agent
/// always has one. Opening the rank then waits for that agent.
///
/// # Errors
/// As [`find_agent`].
pub fn agent_of(config: &Config, requested: Option<&OsStr>) -> Result<Agent> {
    Ok(match find_agent(requested)? {
        Agent::None { .. } if config.token_file.is_some() || is_mounted_in_pod() => {
            Agent::At { socket: SYSTEM_SOCKET.into(), named: false }
        }
        found => found,
    })
}

/// Whether this process is in a Kubernetes pod that has a volume at the directory of the agent's socket.
pub(super) fn is_mounted_in_pod() -> bool {
    let device = |up| Some(Path::new(SYSTEM_SOCKET).ancestors().nth(up)?.metadata().ok()?.dev());
    std::env::var_os("KUBERNETES_SERVICE_HOST").is_some()
        && device(1).zip(device(2)).is_some_and(|(dir, parent)| dir != parent)
}

/// The same, but waits for an agent if the run's last attempt on this node had one that gossips.
pub(crate) fn wait_for_agent_of(config: &Config, requested: Option<&OsStr>) -> Result<Agent> {
    let found = agent_of(config, requested)?;
    if !matches!(found, Agent::None { .. }) || !has_used_peers(config) {
        return Ok(found);
    }
    // The other ranks wait for this one for all of `attempt_wait`.
    let deadline = Deadline::after(&SystemClock, config.attempt_wait / 2);
    while !has_default_agent() && deadline.left(&SystemClock).is_some() {
        SystemClock.pause(Duration::from_millis(100));
    }
    agent_of(config, requested)
}

/// Whether the run's last attempt on this node had an installed agent that gossips.
#[must_use]
pub fn has_used_peers(config: &Config) -> bool {
    let home = config.home();
    LastStart::on(&DiskTier::reader(&home)).is_ok_and(|at| at != LastStart::WithoutPeers)
        && !home.join(JOB_AGENTS).exists()
}

/// The name of the agent at `socket` and, with `all`, those of the live agents that it knows. Empty if it
/// does not gossip. `None` if it does not answer, or refuses this process.
#[must_use]
pub fn ask_for_peers(socket: &Path, token_file: Option<&Path>, all: bool) -> Option<Vec<String>> {
    let hello = Hello { all_nodes: all, ..Default::default() };
    Some(handshake::connect(socket, token_file, hello, &[], UPGRADE).ok()?.1.nodes)
}

/// Whether this rank has an agent, and that agent gossips.
pub(crate) fn has_connected_agent(config: &Config) -> bool {
    let Some(socket) = &config.agent else { return false };
    ask_for_peers(socket, config.token_file.as_deref(), false)
        .is_some_and(|names| !names.is_empty())
}

/// Whether an agent listens at a default socket now.
pub(crate) fn has_default_agent() -> bool {
    default_sockets().iter().any(|socket| is_trusted(socket))
}

/// Succeeds if somebody listens at the socket, now or within `wait`.
fn listens(socket: &Path, wait: Duration) -> std::io::Result<()> {
    let deadline = Deadline::after(&SystemClock, wait);
    loop {
        match UnixStream::connect(socket) {
            Ok(_) => return Ok(()),
            Err(e) if deadline.left(&SystemClock).is_none() => return Err(e),
            Err(_) => SystemClock.pause(Duration::from_millis(50)),
        }
    }
}

fn is_trusted(socket: &Path) -> bool {
    let has_token = token_file().is_some();
    UnixStream::connect(socket).is_ok_and(|there| check_host_of(&there, socket, has_token).is_ok())
}

/// The directory of the agent's ram tier. The agent has sent this run's directory, which is in it.
pub(super) fn ram_root(opened: &Opened, ours: PathBuf) -> PathBuf {
    let dir = Path::new(OsStr::from_bytes(&opened.ram_dir));
    dir.parent().map_or(ours, Into::into)
}
