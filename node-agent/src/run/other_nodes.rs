//! The other nodes of a job without `--folder`, which this node needs only to restart together with them.
//!
//! # Invariants
//!
//! - No command waits for the nodes to meet, and none ends because they have lost each other. Without a
//!   group, a node decides by itself.
//! - Nodes that have lost each other or could not meet try again, so all take part in the next restart.

use std::{
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    time::Duration,
};

use tierkeep::{
    Config,
    util::clock::{Deadline, SystemClock},
};

use super::{
    admission, child,
    connection::CONNECT,
    group::Group,
    launcher::{self, Meeting},
    messages::{Result, warn},
    restarts::{Agreement, Own, Round},
};
use crate::{cli::Run, exit::OK};

/// A node that takes longer for a round is frozen or cut off, and must not hold up the others.
const ROUND_WITHIN: Duration = Duration::from_secs(15);

/// The pause after a meeting has failed.
const AGAIN_AFTER: Duration = Duration::from_secs(5);

enum State {
    /// The job has one node, or its nodes have nothing to agree on any more.
    Alone,
    Meeting(Receiver<Result<Group>>),
    Joined(Group),
    /// The nodes have not met, and try again at this time.
    Apart(Deadline),
}

pub(super) struct OtherNodes<'a> {
    args: &'a Run,
    config: &'a Config,
    state: State,
    /// Why the last meeting has failed.
    trouble: Option<String>,
}

impl<'a> OtherNodes<'a> {
    pub(super) fn new(args: &'a Run, config: &'a Config) -> Self {
        Self { args, config, state: State::Alone, trouble: None }
    }

    /// Begins to meet them in the background, if that is needed. Call this before each start.
    pub(super) fn meet(&mut self) {
        if self.args.restarts == 0 || matches!(self.state, State::Meeting(_) | State::Joined(_)) {
            return;
        }
        self.state = match launcher::meeting(&self.args.job, &self.args.command) {
            Ok(Meeting { nodes: 1, .. }) => State::Alone,
            Ok(meeting) => State::Meeting(self.join(meeting)),
            Err(e) => self.apart(e.why()),
        };
    }

    fn apart(&mut self, why: String) -> State {
        self.trouble = Some(why);
        State::Apart(Deadline::after(&SystemClock, AGAIN_AFTER))
    }

    fn join(&self, meeting: Meeting) -> Receiver<Result<Group>> {
        let (done, joined) = mpsc::channel();
        let settings = format!("{:?}, no folder", self.args.job.dest);
        let wait = self.args.job.join_timeout;
        let config = self.config.clone();
        std::thread::spawn(move || {
            let mut key = admission::key_of(&config);
            let group = Group::join(&meeting, &settings, Some(&mut key), wait);
            drop(done.send(group.and_then(|group| group.with_limit(ROUND_WITHIN))));
        });
        joined
    }

    /// The time between two rounds. Node 0 sends each node the reports of all.
    pub(super) fn pause(&self) -> Duration {
        let nodes = if let State::Joined(group) = &self.state { group.nodes } else { 1 };
        Duration::from_millis(100 + nodes as u64)
    }

    /// One round of `agreement`, with the nodes that are in reach.
    pub(super) fn round(&mut self, agreement: &mut Agreement<'_>, own: Own) -> Result<Round> {
        let has_failed = own.code.is_some_and(|code| code != OK);
        let is_deciding = has_failed && !own.has_stopped && !child::is_stopping();
        if matches!(&self.state, State::Apart(again) if again.left(&SystemClock).is_none()) {
            self.meet();
        }
        if let State::Meeting(joined) = &self.state {
            // If all nodes have started, the last one joins within this time.
            match joined.recv_timeout(if is_deciding { 2 * CONNECT } else { Duration::ZERO }) {
                Ok(Ok(group)) => (self.state, self.trouble) = (State::Joined(group), None),
                Ok(Err(e)) => self.state = self.apart(e.why()),
                Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => {}
            }
        }
        let mut shared = None;
        if let State::Joined(group) = &self.state {
            shared = agreement.round(group, own).ok();
            if shared.is_none() {
                self.state = State::Alone;
                self.meet();
            }
        }
        let round = shared.map_or_else(|| agreement.round(&Group::alone(), own), Ok)?;
        if round.is_final {
            self.state = State::Alone;
        } else if round.restarts() && round.have_ended {
            self.warn_if_apart();
        }
        Ok(round)
    }

    fn warn_if_apart(&self) {
        if matches!(self.state, State::Alone | State::Joined(_)) {
            return;
        }
        let why = self.trouble.as_deref().unwrap_or("not all nodes of the job are in reach");
        warn(format_args!(
            "only this node restarts the command, because {why}. For a restart on all nodes, check \
             --nodes and --coordinator. If only this node runs tierkeep, pass --nodes 1"
        ));
    }
}
