//! The state of a save as a message between an agent and its trainer.

use tierkeep_proto::trainer as wire;

use super::{Level, Save, Stage};
use crate::cluster::convert;

impl Save {
    /// The state as a message for another process.
    pub(crate) fn state(&self) -> wire::SaveState {
        let stages = self.lock();
        let at = |level| stages.at(level);
        let mut state = wire::SaveState {
            step: self.step(),
            due_for_disk: at(Level::Disk).is_due,
            due_for_peers: at(Level::Peer).is_due,
            due_for_object: at(Level::Object).is_due,
            disk_bytes: at(Level::Disk).bytes,
            peer_bytes: at(Level::Peer).bytes,
            object_bytes: at(Level::Object).bytes,
            waiting_for: stages.waiting_for.clone(),
            skipped: stages.skipped.clone().unwrap_or_default(),
            skipped_by_outage: stages.alone,
            ..wire::SaveState::default()
        };
        for (level, own, stage) in stages_of(&mut state) {
            *stage = match stages.stage(level, own) {
                Stage::Pending => None,
                Stage::Reached => Some(wire::Stage { reached: true, failure: None }),
                Stage::Failed(e) => {
                    Some(wire::Stage { reached: false, failure: Some(convert::failure(e)) })
                }
            };
        }
        state
    }

    /// The same message without the levels that failed.
    pub(crate) fn reached(&self) -> wire::SaveState {
        let mut state = self.state();
        for (_, _, stage) in stages_of(&mut state) {
            stage.take_if(|stage| stage.failure.is_some());
        }
        state
    }

    /// Adds what another process reports. A level that is decided here already does not change, unless
    /// the step has become due for the bucket since.
    pub(crate) fn learn(&self, mut state: wire::SaveState) {
        if state.due_for_object {
            self.reopen_bucket(Level::Ram);
        } else if self.lock().at(Level::Object).was_reopened
            || (self.is_due(Level::Object) && state.ram_own.is_none())
        {
            // This message is older than the one that made the step due.
            state.object.take_if(|stage| !stage.reached);
            state.object_own.take_if(|stage| !stage.reached);
        }
        let levels = [
            (Level::Disk, state.due_for_disk, state.disk_bytes),
            (Level::Peer, state.due_for_peers, state.peer_bytes),
            (Level::Object, state.due_for_object, state.object_bytes),
        ];
        levels.iter().filter(|(_, is_due, _)| *is_due).for_each(|(level, ..)| self.set_due(*level));
        if !state.skipped.is_empty() {
            self.note_skip(std::mem::take(&mut state.skipped), state.skipped_by_outage);
        }
        self.set_waiting_for(std::mem::take(&mut state.waiting_for));
        let mut stages = self.lock();
        for (level, _, bytes) in levels {
            let state = stages.at_mut(level);
            state.bytes = state.bytes.max(bytes);
        }
        for (level, own, reported) in stages_of(&mut state) {
            let (Some(reported), stage) = (reported.take(), stages.stage_mut(level, own)) else {
                continue;
            };
            match (stage, reported.failure) {
                (stage @ Stage::Pending, Some(failure)) => {
                    *stage = Stage::Failed(convert::error(failure));
                }
                (stage @ Stage::Pending, None) if reported.reached => *stage = Stage::Reached,
                _ => {}
            }
        }
        drop(stages);
        self.shared.notify();
    }
}

/// The levels of a message: which one, whether this rank's own shard is meant, and what became of it.
fn stages_of(state: &mut wire::SaveState) -> [(Level, bool, &mut Option<wire::Stage>); 8] {
    [
        (Level::Ram, false, &mut state.ram),
        (Level::Ram, true, &mut state.ram_own),
        (Level::Peer, false, &mut state.peer),
        (Level::Peer, true, &mut state.peer_own),
        (Level::Disk, false, &mut state.disk),
        (Level::Disk, true, &mut state.disk_own),
        (Level::Object, false, &mut state.object),
        (Level::Object, true, &mut state.object_own),
    ]
}
