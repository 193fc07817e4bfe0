//! Reads and records the decisions of one start by name, wherever they are kept.
//!
//! # Invariants
//!
//! - The first record of a name counts.

use std::{path::Path, sync::Arc};

use super::{
    StepOutcome,
    local::LocalDecisions,
    node::NodeView,
    remote::RemoteDecisions,
    topic::{Expiry, Name, Topic, has_expired, step_of},
};
use crate::{
    error::{Error, Result},
    ids::AttemptRef,
};

#[derive(Debug)]
pub(super) struct Store {
    pub(super) at: Backend,
    /// The ranks run on several nodes and do not see each other's shards.
    pub(super) spread: bool,
    /// Set on a running rank, if the ranks share a directory.
    pub(super) node: Option<NodeView>,
}

#[derive(Debug)]
pub(super) enum Backend {
    /// The job has a single rank, so there is nobody to agree with.
    Nobody,
    /// The decisions lie in a directory that this process can read.
    Here(Arc<LocalDecisions>),
    /// The agent of another node keeps the decisions.
    Home(RemoteDecisions),
}

impl Backend {
    pub(super) fn in_directory(shared: &Path, attempt: &AttemptRef, lone: bool) -> Self {
        let decisions = || Arc::new(LocalDecisions::new(LocalDecisions::dir(shared, attempt)));
        if lone { Self::Nobody } else { Self::Here(decisions()) }
    }
}

impl Store {
    /// The decisions of a job on several nodes, if this node keeps them.
    pub(super) fn kept_here(&self) -> Option<&LocalDecisions> {
        match &self.at {
            Backend::Here(local) if self.spread => Some(local),
            _ => None,
        }
    }

    /// Set once it is known that the ranks of a shared directory are on several nodes.
    pub(super) fn view(&self) -> Option<&NodeView> {
        self.node.as_ref().filter(|node| node.spans_nodes())
    }

    /// The recorded text, if there is one.
    pub(super) fn get(&self, name: &Name) -> Result<Option<String>> {
        if let Some(node) = self.view_of(name) {
            match node.snapshot()?.texts.get(&**name) {
                Some(None) => {}
                known => return Ok(known.cloned().flatten()),
            }
        }
        match &self.at {
            Backend::Nobody => Ok(None),
            Backend::Here(local) => local.get(name),
            Backend::Home(home) => Ok(home.get(name)),
        }
    }

    /// Records `text`, and returns the text that counts: if somebody recorded another one before, that one.
    /// `None`: the job has a single rank, so nothing is recorded.
    pub(super) fn record(&self, name: &Name, text: &str) -> Result<Option<String>> {
        match &self.at {
            Backend::Nobody => Ok(None),
            Backend::Here(local) => {
                local.record(name, text).inspect(|_| self.was_changed(name)).map(Some)
            }
            Backend::Home(home) => home.record(name, text).map(Some),
        }
    }

    pub(super) fn remove(&self, name: &Name) -> Result<()> {
        match &self.at {
            Backend::Nobody => Ok(()),
            Backend::Here(local) => local.remove(name).inspect(|()| self.was_changed(name)),
            Backend::Home(home) => home.remove(name),
        }
    }

    /// The recorded names that add something to `name`, sorted.
    pub(super) fn names(&self, name: &Name) -> Result<Vec<String>> {
        let prefix = &*name.with("");
        match (&self.at, self.view_of(name)) {
            (_, Some(node)) => Ok(node
                .snapshot()?
                .texts
                .keys()
                .filter(|it| it.starts_with(prefix))
                .cloned()
                .collect()),
            (Backend::Nobody, _) => Ok(Vec::new()),
            (Backend::Here(local), _) => local.names(prefix),
            (Backend::Home(home), _) => Ok(home.names(prefix)),
        }
    }

    pub(super) fn steps(&self, topic: Topic) -> Result<Vec<u64>> {
        Ok(self.names(&topic.name())?.iter().filter_map(|name| Some(step_of(name)?.0)).collect())
    }

    pub(super) fn forget(&self, passed: &[Expiry], step: u64) -> Result<()> {
        let is_old = |name: &str| has_expired(name, passed, step);
        if let Some(local) = self.kept_here() {
            local.forget_topics(is_old)?;
        }
        let old = |names: Vec<String>| names.into_iter().filter(|name| is_old(name));
        match &self.at {
            Backend::Nobody => Ok(()),
            Backend::Here(local) => old(local.names("")?).try_for_each(|name| local.forget(&name)),
            Backend::Home(home) => old(home.names("")).try_for_each(|name| home.remove(&name)),
        }
    }

    pub(super) fn outcome(&self, name: &Name) -> Result<Option<StepOutcome>> {
        Ok(self.get(name)?.map(|word| StepOutcome::of(&word)))
    }

    /// Records `seen`, and returns the outcome that counts.
    pub(super) fn record_outcome(&self, name: &Name, seen: StepOutcome) -> Result<StepOutcome> {
        Ok(self.record(name, &seen.word())?.map_or(seen, |word| StepOutcome::of(&word)))
    }

    pub(super) fn stop(&self, proposal: Option<u64>) -> Result<Option<u64>> {
        let recorded = match (&self.at, proposal) {
            (Backend::Nobody, proposal) => return Ok(proposal),
            (_, Some(step)) => self.record(&Topic::Stop.name(), &step.to_string())?,
            (Backend::Here(_), None) => {
                self.view().inspect(|node| node.before_stop_check());
                self.get(&Topic::Stop.name())?
            }
            // Ask the leader's agent instead of the copy here, so that ranks which ask one
            // after the other agree.
            (Backend::Home(home), None) => home.ask_for(&Topic::Stop.name())?,
        };
        let step = |text: String| {
            let step = text.parse();
            step.map_err(|_| Error::damaged("a decision", format!("unexpected value {text:?}")))
        };
        recorded.map(step).transpose()
    }

    /// Snapshots leave out the digests, which only the leader reads.
    fn view_of(&self, name: &Name) -> Option<&NodeView> {
        self.view().filter(|_| Topic::of(name) != Some(Topic::Digest))
    }

    fn was_changed(&self, name: &Name) {
        match (&self.node, Topic::of(name)) {
            // Every rank records these, and none reads them back.
            (
                Some(node),
                Some(Topic::Due | Topic::Plan | Topic::Saving | Topic::Digest | Topic::Report(_)),
            ) => {
                node.expect_news();
            }
            (Some(node), _) => node.outdate(),
            (None, _) => {}
        }
    }
}
