//! The state of a save as a message between an agent and its trainer.

use tierkeep_proto::trainer as wire;

use super::{Level, LevelState, Save, Stage};
use crate::cluster::convert;

/// The levels of a message, in its order.
const LEVELS: [Level; 4] = [Level::Ram, Level::Peer, Level::Disk, Level::Object];

impl Save {
    /// The state as a message for another process.
    pub(crate) fn state(&self) -> wire::SaveState {
        let stages = self.lock();
        let level = |at: &LevelState| wire::LevelState {
            complete: at.complete.message(),
            own: at.own.message(),
            bytes: at.bytes,
            is_due: at.is_due,
        };
        wire::SaveState {
            step: self.step(),
            levels: LEVELS.map(|it| level(stages.at(it))).into(),
            waiting_for: stages.waiting_for.clone(),
            skipped: stages.skipped.clone().unwrap_or_default(),
            skipped_by_outage: stages.alone,
        }
    }

    /// The same message without the levels that failed.
    pub(crate) fn reached(&self) -> wire::SaveState {
        let mut state = self.state();
        state.levels.iter_mut().for_each(forget_failures);
        state
    }

    /// Adds what another process reports. A level that is decided here already does not change, unless
    /// the step has become due for the bucket since.
    pub(crate) fn learn(&self, mut state: wire::SaveState) {
        let [ram, _, _, object] = &mut state.levels[..] else { return };
        if object.is_due {
            self.reopen_bucket(Level::Ram);
        } else if self.lock().at(Level::Object).was_reopened
            || (self.is_due(Level::Object) && ram.own.is_none())
        {
            forget_failures(object); // This message is older than the one that made the step due.
        }
        for (level, _) in LEVELS.into_iter().zip(&state.levels).filter(|(_, it)| it.is_due) {
            self.set_due(level);
        }
        if !state.skipped.is_empty() {
            self.note_skip(state.skipped, state.skipped_by_outage);
        }
        self.set_waiting_for(state.waiting_for);
        let mut stages = self.lock();
        for (level, reported) in LEVELS.into_iter().zip(state.levels) {
            let at = stages.at_mut(level);
            at.bytes = at.bytes.max(reported.bytes);
            at.complete.learn(reported.complete);
            at.own.learn(reported.own);
        }
        drop(stages);
        self.shared.notify();
    }
}

impl Stage {
    fn message(&self) -> Option<wire::Stage> {
        match self {
            Self::Pending => None,
            Self::Reached => Some(wire::Stage { failure: None }),
            Self::Failed(e) => Some(wire::Stage { failure: Some(convert::failure(e)) }),
        }
    }

    fn learn(&mut self, reported: Option<wire::Stage>) {
        if let (Self::Pending, Some(wire::Stage { failure })) = (&*self, reported) {
            *self = failure.map_or(Self::Reached, |it| Self::Failed(convert::error(it)));
        }
    }
}

fn forget_failures(level: &mut wire::LevelState) {
    level.complete.take_if(|stage| stage.failure.is_some());
    level.own.take_if(|stage| stage.failure.is_some());
}
