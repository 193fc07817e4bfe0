//! Slots that the agent passes to the trainer. The trainer maps them, with all their pages, and
//! registers them with a device.

use std::{
    fs::File,
    os::fd::OwnedFd,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tierkeep_proto::trainer::{self as wire, reply::Answer, request::Call};

use super::{
    SHORT, Shared,
    connection::{self, AgentConnection},
};
use crate::{
    error::{Context, Error, Result},
    tier::memory::map::SlotMap,
    util::{clock::Deadline, notify::locked, thread},
};

/// How long a save waits for a slot that another thread is mapping. The first time, hundreds of
/// gigabytes take minutes.
const MAPPING: Duration = Duration::from_secs(600);

/// Maps the slots that the agent prepares, in the background, so that not even the first save waits for
/// page tables.
///
/// # Errors
/// The thread cannot be started.
pub(super) fn fetch(shared: &Arc<Shared>, connection: &Arc<AgentConnection>) -> Result<()> {
    if shared.mapping.swap(true, Ordering::AcqRel) {
        return Ok(());
    }
    let theirs = shared.clone();
    let connection = connection.clone();
    let work = move || {
        if let Err(e) = fetch_all(&theirs, &connection)
            && !theirs.context.closed.load(Ordering::Acquire)
        {
            let text = format!("could not reserve shared memory for saves: {}", e.chain());
            theirs.context.event_log.warn("prepare_failed", None, text);
        }
        locked(&theirs.state).gone.clear();
        theirs.mapping.store(false, Ordering::Release);
        theirs.slots_changed.notify_all();
    };
    thread::spawn("tierkeep-map", work).map(drop)
}

fn fetch_all(shared: &Shared, connection: &AgentConnection) -> Result<()> {
    loop {
        let (answer, fds) = connection.ask(Call::Slots(wire::Slots {}), 2 * SHORT)?;
        let Answer::Mapped(mapped) = answer else {
            return Err(connection::unexpected_answer("Slots"));
        };
        if mapped.slots.len() != fds.len() {
            return Err(connection::unexpected_answer("Slots"));
        }
        for (slot, fd) in mapped.slots.into_iter().zip(fds) {
            let _map = shared.map_slot(slot, fd)?; // It is unpinned after the lock is released.
            let mut state = locked(&shared.state);
            if state.gone.remove(&slot) && !state.filling.contains_key(&slot) {
                state.slots.remove(&slot);
            }
        }
        if !mapped.more || shared.context.closed.load(Ordering::Acquire) {
            return Ok(());
        }
    }
}

impl Shared {
    /// Maps a slot that the agent has passed, and keeps the map.
    pub(super) fn map_slot(&self, slot: u64, fd: OwnedFd) -> Result<Arc<SlotMap>> {
        let file = Arc::new(File::from(fd));
        let len = file
            .metadata()
            .with_context(|| "get the size of a checkpoint's shared memory file".into())?
            .len();
        let map = Arc::new(SlotMap::new(file, len)?);
        map.populate(&|| !self.context.closed.load(Ordering::Acquire))?;
        if let Some(pin) = self.pin.get() {
            map.pin(pin)?;
        }
        locked(&self.state).slots.insert(slot, map.clone());
        self.slots_changed.notify_all();
        Ok(map)
    }

    /// The map of a slot that has `len` bytes now: `map`, or a new one if that cannot grow so far.
    pub(super) fn resized(&self, slot: u64, map: Arc<SlotMap>, len: u64) -> Result<Arc<SlotMap>> {
        if map.resize(len)? {
            return Ok(map);
        }
        let file = map
            .file()
            .try_clone()
            .with_context(|| "map a checkpoint's shared memory file".into())?;
        locked(&self.state).slots.remove(&slot);
        drop(map); // Unpins the pages before they are pinned again.
        self.map_slot(slot, file.into())
    }

    /// The map of a slot that the agent has passed before. Another thread may still be mapping it.
    pub(super) fn mapped_slot(
        &self,
        slot: u64,
        connection: &AgentConnection,
    ) -> Result<Arc<SlotMap>> {
        let deadline = Deadline::after(&**connection.clock(), MAPPING);
        let mut state = locked(&self.state);
        loop {
            if let Some(map) = state.slots.get(&slot) {
                let map = map.clone();
                drop(state);
                if let Some(pin) = self.pin.get() {
                    map.pin(pin)?;
                }
                return Ok(map);
            }
            let left = deadline.left(&**connection.clock());
            let (true, Some(left)) = (self.mapping.load(Ordering::Acquire), left) else {
                drop(state);
                // The two sides disagree about the mapped slots. After a reconnect the agent has the
                // right list.
                connection.reset();
                return Err(Error::Io {
                    what: "find the shared memory file that the agent assigned to this save".into(),
                    source: std::io::ErrorKind::NotFound.into(),
                });
            };
            let pause = left.min(Duration::from_millis(50));
            state = match self.slots_changed.wait_timeout(state, pause) {
                Ok((state, _)) => state,
                Err(e) => e.into_inner().0,
            };
        }
    }
}
