//! Requests to the owner of a rank that came after the trainer's protocol was released. Its messages cannot
//! get new variants, so these travel as JSON (`cluster::extension`), which older agents refuse.

use std::{collections::BTreeSet, fs::File};

use serde::{Deserialize, Serialize};

use crate::{
    catalog::{
        resume,
        timeline::experience::{Experience, LostWork},
    },
    cluster::decisions::plans::{Intervals, Plan},
    persist::Capacity,
};

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Asks for the file in which the trainer records its progress.
    OpenProgress,
    /// The trainer has recorded its end there.
    FlushProgress,
    /// Asks for a plan of the automatic schedule. The leader adds its intervals if they or the lost work
    /// have changed, and both are then recorded for the other ranks.
    Plan { proposal: Plan, intervals: Option<Intervals> },
    /// Sends the newest step to the tiers that its plan has left out.
    Promote { step: u64 },
    /// This rank closes, and its restore has failed.
    Refuse { why: String },
    /// Asks whether another rank has reported that.
    Refusal,
    /// This rank's script has failed.
    ReportFailure,
    /// Asks whether the job has lost another rank. Without an agent, the locks of `suspects` are checked.
    FindLoss { suspects: Vec<u32> },
    /// This rank closes, and asks how far the disk is. With `begins`, a full disk gets one more try.
    RetryDisk { begins: bool },
    /// Asks how much this rank's disk can hold.
    Capacity,
    /// This rank closes, and asks which kept steps were deleted with the run's folder.
    DeletedSteps,
}

/// Requests that may come before an attempt.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum StartRequest {
    /// Fails if the agent does not know `Begin`. That request has other reasons to fail.
    CanBegin,
    /// The released message has room for only two kinds of fallback.
    Begin(resume::Request),
    /// Fails if the agent does not know `File`, or on a connection without a rank, `OpenFiles`.
    CanStoreFiles,
    /// An encoded `Open`. It takes no rank, and allows only listings and `File`.
    OpenFiles(Vec<u8>),
    File(FileRequest),
    /// The user has not set `slots`. An agent that does not know this keeps their number fixed.
    AllowFurtherSlots,
}

/// For the files beside a trainer's steps, in the run's last tier. The answer to `Read` is Base64.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum FileRequest {
    Read {
        name: String,
    },
    Write {
        name: String,
        base64: String,
        #[serde(default)]
        access: crate::tier::Access,
    },
    Delete {
        names: Vec<String>,
    },
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Reply {
    /// Absent if this rank records nothing. An agent sends it as a descriptor.
    #[serde(skip)]
    pub(crate) file: Option<File>,
    /// The tiers that this rank has restored from.
    pub(crate) tiers: BTreeSet<String>,
    /// A warning for the trainer's log. An event of the agent might arrive after the trainer has crashed.
    pub(crate) advice: Option<String>,
    pub(crate) plan: Option<Plan>,
    /// For the other ranks: the leader's.
    pub(crate) intervals: Option<Intervals>,
    pub(crate) experience: Experience,
    pub(crate) lost_work: Option<LostWork>,
    pub(crate) refusal: Option<String>,
    /// What the job has lost, in words.
    pub(crate) loss: Option<String>,
    /// A slow tier has a further slot, or can expect one.
    pub(crate) has_spare_memory: bool,
    /// A step is still on its way to disk.
    pub(crate) is_writing: bool,
    /// The newest step on disk.
    pub(crate) sealed: Option<u64>,
    pub(crate) capacity: Option<Capacity>,
    /// Each in words.
    pub(crate) deleted_steps: Vec<String>,
}
