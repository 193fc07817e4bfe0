//! The list of living agents, and its changes.

use std::{collections::BTreeMap, sync::Arc};

use super::swim::{Agent, Change};

/// The living agents, by their names and when they started. An agent that has restarted may be in it twice.
pub(super) type Live = BTreeMap<(String, u64), Arc<Agent>>;

/// The log names agents that join or are lost, unless there are more of them at once.
const LOGGED_MAX: usize = 16;

/// Among thousands of agents some come and go all the time. Less than one of so many is no unrest.
const UNREST: usize = 256;

pub(super) fn key(agent: &Agent) -> (String, u64) {
    (agent.name.clone(), agent.life)
}

/// By whom a list differs from the one before.
#[derive(Default)]
pub(super) struct Difference {
    joined: Live,
    lost: Live,
}

impl Difference {
    /// Makes the changes in `live`.
    pub(super) fn apply(live: &mut Live, changes: impl IntoIterator<Item = Change>) -> Self {
        let mut difference = Self::default();
        for change in changes {
            match change {
                Change::Joined(agent) => difference.add(live, agent),
                Change::Lost(agent) => difference.remove(live, &agent),
                Change::Revised(old, new) if live.contains_key(&key(&old)) => {
                    difference.remove(live, &old);
                    difference.add(live, new);
                }
                Change::Revised(..) => {}
            }
        }
        difference
    }

    fn add(&mut self, live: &mut Live, agent: Arc<Agent>) {
        let key = key(&agent);
        if live.insert(key.clone(), agent.clone()).is_none() && self.lost.remove(&key).is_none() {
            self.joined.insert(key, agent);
        }
    }

    fn remove(&mut self, live: &mut Live, agent: &Agent) {
        if let Some((key, agent)) = live.remove_entry(&key(agent))
            && self.joined.remove(&key).is_none()
        {
            self.lost.insert(key, agent);
        }
    }

    /// Leaves out the agents with this name.
    pub(super) fn without(mut self, name: &str) -> Self {
        self.joined.retain(|(other, _), _| other != name);
        self.lost.retain(|(other, _), _| other != name);
        self
    }

    /// Whether so much has changed that the list may not be complete yet.
    pub(super) fn is_unrest(&self, alive: usize) -> bool {
        (self.joined.len() + self.lost.len()) * UNREST >= alive
    }

    pub(super) fn log(&self, alive: usize) {
        let joined = self.joined.len();
        let lost = self.lost.len();
        if joined + lost > LOGGED_MAX {
            tracing::info!("{joined} agents joined and {lost} are lost: {alive} are alive");
            return;
        }
        for agent in self.joined.values() {
            tracing::info!("agent {} joined, at {}", agent.name, agent.address);
        }
        for agent in self.lost.values() {
            tracing::warn!("agent {} is lost, at {}", agent.name, agent.address);
        }
    }
}
