//! Where release 0.1 had things, for programs that were written for it. New code takes them from the modules
//! that each note names.
#![allow(missing_docs)]

#[deprecated(note = "use tierkeep::cluster::decisions")]
pub mod agree {
    pub use crate::cluster::decisions::*;
    pub use crate::cluster::decisions::{Decisions as Agreements, StepOutcome as InRam};
}

#[deprecated(note = "use tierkeep::catalog::attempt")]
pub mod attempt {
    pub use crate::catalog::attempt::*;
}

#[deprecated(note = "use tierkeep::config::bucket")]
pub mod bucket {
    pub use crate::config::bucket::*;
}

#[deprecated(note = "use tierkeep::format::chunk")]
pub mod chunk {
    pub use crate::format::chunk::*;
}

#[deprecated(note = "use tierkeep::util::clock")]
pub mod clock {
    pub use crate::util::clock::*;
}

#[deprecated(note = "use tierkeep::format::compression")]
pub mod codec {
    pub use crate::format::compression::*;
}

#[deprecated(note = "use tierkeep::catalog::commit")]
pub mod commit {
    pub use crate::catalog::commit::TierListing as Listing;
    pub use crate::catalog::commit::*;
    pub use crate::tier::read_manifest;
}

#[deprecated(note = "use tierkeep::util::glob")]
pub mod glob {
    pub use crate::util::glob::*;
}

#[deprecated(note = "use tierkeep::agent::server")]
pub mod host {
    pub use crate::agent::server::AgentServer as Host;
    pub use crate::agent::server::*;
}

#[deprecated(note = "use tierkeep::agent::client")]
pub mod link {
    pub use crate::agent::client::*;
    pub use crate::config::token_file;
}

#[deprecated(note = "use tierkeep::format::manifest")]
pub mod manifest {
    pub use crate::format::manifest::*;
    pub mod replicated {
        pub use crate::format::manifest::replicated::ReplicatedTensor as Replica;
        pub use crate::format::manifest::replicated::*;
    }
}

#[deprecated(note = "use tierkeep::ids and format::paths")]
pub mod names {
    pub use crate::format::paths::*;
    pub use crate::ids::*;
}

#[deprecated(note = "use tierkeep::util::events")]
pub mod observe {
    pub use crate::util::events::EventLog as Observer;
    pub use crate::util::events::*;
}

#[deprecated(note = "use tierkeep::util::lock")]
pub mod ownership {
    pub use crate::util::lock::*;
}

#[deprecated(note = "use tierkeep::format::packed")]
pub mod packed {
    pub use crate::format::packed::*;
}

#[deprecated(note = "use tierkeep::util::fds")]
pub mod passing {
    pub use crate::util::fds::*;
}

#[deprecated(note = "use tierkeep::cluster")]
pub mod peers {
    pub use crate::cluster::*;
    pub use crate::cluster::{ChunkSink as Landing, IncomingShard as Incoming};
}

#[deprecated(note = "use tierkeep::cluster::placement")]
pub mod placement {
    pub use crate::cluster::placement::*;
}

#[deprecated(note = "use tierkeep::restore::probe")]
pub mod probe {
    pub use crate::restore::probe::*;
}

#[deprecated(note = "use tierkeep::restore::reader")]
pub mod reader {
    pub use crate::restore::reader::*;
}

#[deprecated(note = "use tierkeep::catalog::retention")]
pub mod retain {
    pub use crate::catalog::retention::*;
}

#[deprecated(note = "use tierkeep::persist::save")]
pub mod save {
    pub use crate::persist::save::*;
}

#[deprecated(note = "use tierkeep::util::notify")]
pub mod signal {
    pub use crate::util::notify::Notifier as Signal;
    pub use crate::util::notify::*;
}

#[deprecated(note = "use tierkeep::restore::gc")]
pub mod upkeep {
    pub use crate::restore::gc::*;
}

#[deprecated(note = "use tierkeep::restore::verify")]
pub mod verify {
    pub use crate::restore::verify::*;
}

#[deprecated(note = "use tierkeep::StartOptions")]
pub mod begin {
    pub use crate::session::start::StartOptions as Begin;
}

#[deprecated(note = "it has no item")]
pub mod cascade {}

#[deprecated(note = "use tierkeep::checkpointer::snapshot, state::copy and tier::memory")]
pub mod snapshot {
    pub use crate::{
        checkpointer::snapshot::Snapshot,
        format::layout,
        state::{copy, strided},
        tier::memory::{budget, map, slot},
    };
    pub mod arena {
        pub use crate::tier::memory::slots::*;
        pub use crate::tier::memory::slots::{SlotGuard as Filling, SlotPool as Arena};
    }
    pub mod device {
        pub use crate::{
            checkpointer::device::PendingCopy as Landing, checkpointer::device::*,
            tier::memory::map::Pin,
        };
    }
}

/// Released names of methods that were renamed.
mod methods {
    use crate::{
        Result,
        checkpointer::Checkpointer,
        cluster::{
            Chunks,
            decisions::{Decisions, Lane},
        },
        state::region::Region,
        util::events::{Event, EventLog},
    };

    impl Checkpointer {
        #[deprecated(note = "use event_log")]
        pub fn observer(&self) -> &EventLog {
            self.event_log()
        }
    }

    impl<'a> Chunks<'a> {
        #[deprecated(note = "use with_progress")]
        pub fn telling(self, on_chunk: &'a (dyn Fn(usize) + Sync)) -> Self {
            self.with_progress(on_chunk)
        }
    }

    impl Decisions {
        #[deprecated(note = "use record_digest")]
        pub fn say_alike(&self, step: u64, rank: u32, digest: &str) -> Result<()> {
            self.record_digest(step, rank, digest)
        }

        #[deprecated(note = "use recorded_digest")]
        pub fn said_alike(&self, step: u64, rank: u32) -> Result<Option<String>> {
            self.recorded_digest(step, rank)
        }

        #[deprecated(note = "use skip_step")]
        pub fn pass_over(&self, lane: Lane, step: u64) -> Result<bool> {
            self.skip_step(lane, step)
        }

        #[deprecated(note = "use was_step_skipped")]
        pub fn was_passed_over(&self, lane: Lane, step: u64) -> Result<bool> {
            self.was_step_skipped(lane, step)
        }
    }

    impl EventLog {
        #[deprecated(note = "use report")]
        pub fn tell(&self, event: Event) {
            self.report(event);
        }
    }

    impl Region {
        #[deprecated(note = "use full")]
        pub fn whole(shape: &[u64]) -> Self {
            Self::full(shape)
        }
    }
}
