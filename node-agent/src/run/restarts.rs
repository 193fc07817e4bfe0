//! Restarts the command of a job on all its nodes together, with and without `--folder`.
//!
//! # Invariants
//!
//! - All nodes of a group get the same [`Round`], so all restart or none does.
//! - No node restarts if any was asked to stop, was warned of the job's end, or has used up its restarts.
//! - A command is ended for another node's failure only if a restart follows.

use std::{ops::ControlFlow, time::Duration};

use tierkeep::util::clock::{Clock, SystemClock};

use super::{
    child,
    group::Group,
    messages::{Result, info, warn},
};
use crate::exit::OK;

/// Calls `start` with the number of restarts so far. It continues with the exit code to get another one.
pub(super) fn with_restarts<T>(
    limit: u32,
    mut start: impl FnMut(u32) -> Result<ControlFlow<T, i32>>,
) -> Result<T> {
    let mut restarts = 0;
    loop {
        let code = match start(restarts)? {
            ControlFlow::Break(outcome) => return Ok(outcome),
            ControlFlow::Continue(code) => code,
        };
        restarts += 1;
        warn(format_args!("the command ended with code {code}: restart {restarts} of {limit}"));
    }
}

/// What a node knows of its own command.
#[derive(Clone, Copy, Default)]
pub(super) struct Own {
    /// `None` while it is running.
    pub(super) code: Option<i32>,
    /// Its ranks have stopped for a signal, which need not have reached this process.
    pub(super) has_stopped: bool,
    pub(super) has_hung: bool,
}

/// The bits of a node's report. It is short, because each node gets those of all several times a second.
#[derive(Clone, Copy)]
enum Fact {
    Running,
    Failed,
    Hung,
    Stopping,
    NoRestartLeft,
    Late,
}

/// The state of the commands of all nodes.
#[derive(Clone, Copy, Default)]
pub(super) struct Round {
    pub(super) have_ended: bool,
    pub(super) has_failed: bool,
    pub(super) has_hung: bool,
    pub(super) is_stopping: bool,
    /// No restart follows, however the commands end.
    pub(super) is_final: bool,
    /// The commands have had their time to end after a failure.
    pub(super) is_late: bool,
}

impl Round {
    pub(super) fn restarts(self) -> bool {
        self.has_failed && !self.is_final
    }
}

/// The agreement on how one start of the command ends. It remembers a failure or a stop, so that these still
/// count if the group changes.
pub(super) struct Agreement<'a> {
    tag: &'a str,
    /// How long commands may take to end after one on another node has failed.
    grace: Duration,
    last: Round,
    failed_at: Option<Duration>,
}

impl<'a> Agreement<'a> {
    /// `tag` is that of this node's command.
    pub(super) fn new(tag: &'a str, may_restart: bool, grace: Duration) -> Self {
        let last = Round { is_final: !may_restart, ..Round::default() };
        Self { tag, grace, last, failed_at: None }
    }

    /// All nodes call this together. Ends this node's command if the job restarts.
    pub(super) fn round(&mut self, group: &Group, own: Own) -> Result<Round> {
        let now = SystemClock.monotonic();
        let last = self.last;
        // Ranks also stop for the signal that ends them for a restart.
        let has_stopped = own.has_stopped && !last.restarts();
        let has_failed = own.has_hung || own.code.is_some_and(|code| code != OK);
        let facts = [
            (Fact::Running, own.code.is_none()),
            (Fact::Failed, has_failed || last.has_failed),
            (Fact::Hung, own.has_hung),
            (Fact::Stopping, child::is_stopping() || has_stopped || last.is_stopping),
            (Fact::NoRestartLeft, last.is_final || child::was_warned()),
            (Fact::Late, self.failed_at.is_some_and(|at| now >= at + self.grace)),
        ];
        let bits = facts.iter().map(|&(fact, is_so)| u8::from(is_so) << fact as u8).sum::<u8>();
        let nodes = group.gather(bits)?;
        let any = |fact: Fact| nodes.iter().any(|bits| bits >> fact as u8 & 1 == 1);
        let round = Round {
            have_ended: !any(Fact::Running),
            has_failed: any(Fact::Failed),
            has_hung: any(Fact::Hung),
            is_stopping: any(Fact::Stopping),
            is_final: any(Fact::Stopping) || any(Fact::NoRestartLeft),
            is_late: any(Fact::Late),
        };
        // After a hang, the caller first logs where the ranks are, and then kills them.
        if round.restarts() && own.code.is_none() && !round.has_hung {
            if round.is_late {
                child::signal(libc::SIGKILL);
                child::kill_remains(self.tag);
            } else if !last.has_failed {
                info("the command has failed on another node, so it is ended here for a restart");
                child::signal(libc::SIGTERM);
            }
        }
        self.failed_at = self.failed_at.or(round.has_failed.then_some(now));
        self.last = round;
        Ok(round)
    }
}
