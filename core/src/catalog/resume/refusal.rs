//! Why a start is refused, and what the user can do. The lock and `session::start::other_job` refuse a run
//! that a live job has.

use std::time::Duration;

use super::{doubt::Risk, storage::RunBeside};
use crate::{
    config::job::JobNames,
    error::{
        Error, ErrorKind, Hint,
        advice::{Action, Remedy},
    },
    format::paths::CheckpointKey,
    util::text::shell_word,
};

/// A checkpoint, and for messages its nodes.
type Placed = (CheckpointKey, String);

/// Resume from a step that the user has to name.
const CHOOSE: Action = Action::Choose { step: None, attempt: None };

#[derive(Debug)]
pub(crate) enum Refusal {
    /// A save without a restore would start the run over.
    NotNew,
    NotNewest {
        named: CheckpointKey,
        newest: CheckpointKey,
    },
    /// `replaced`: this job's attempt whose steps the other one has abandoned.
    OtherJob {
        jobs: Box<[JobNames; 2]>,
        stored: Option<String>,
        replaced: Option<u32>,
    },
    /// Each of these has checkpoints.
    Histories(Vec<String>),
    /// Records of another history cannot be set aside.
    ForeignRecords,
    Overtaken {
        other: Box<Placed>,
        own: Option<Placed>,
    },
    /// `away`: nodes that may still have the run. Else other disks do.
    PartlyDeleted {
        nodes: String,
        away: Option<String>,
    },
    /// The run's folder is on other storage than at the last start, and only RAM has the run.
    OtherStorage {
        /// Empty without agents.
        nodes: String,
    },
    /// The bucket has lost the run. If it `is_same_store`, disks still have steps.
    EmptyBucket {
        url: String,
        is_same_store: bool,
    },
    /// The job would start a new run beside the one that the user has named.
    Beside(RunBeside),
    SilentTier {
        tier: String,
        /// `accept_older` would let the start do without the tier.
        has_older: bool,
    },
    MissingNodes {
        risk: Box<Risk>,
        older: Option<CheckpointKey>,
        has_waited: bool,
    },
    AllDamaged(String),
}

impl Refusal {
    /// `wait` is how long a start waits for nodes.
    pub(crate) fn into_error(self, path: &str, wait: Duration) -> Error {
        let of_kind = |kind, message| Error::Shared { kind, message };
        let start_over = |purpose: &str| {
            Action::Fresh.after(format!(
                ". {purpose}, remove the run (`tierkeep rm --force {path}` on a node that has it; if the \
                 run is in a bucket, give its URL), or use"
            ))
        };
        let from_zero = || start_over("To start at step 0");
        let or_choose = |what_is_left: &str| {
            let path = shell_word(path);
            [
                Action::Fresh
                    .after(format!(". To start at step 0, run `tierkeep rm --yes {path}`, or use")),
                CHOOSE.after(format!(
                    ". To resume from step N {what_is_left}, which `tierkeep ls` lists, use"
                )),
            ]
        };
        match self {
            Self::NotNew => Error::invalid(format!(
                "{path} already has checkpoints or attempts: a save without a restore before it would \
                 start the run over"
            ))
            .with_hint(Hint::RestoreFirst),
            Self::NotNewest { named, newest } => Error::invalid(format!(
                "{named} is not the resume point of this run: the run resumes from {newest}"
            ))
            .with_hint(Hint::Rollback),
            Self::OtherJob { jobs, stored, replaced } => other_job(path, &jobs, stored, replaced),
            Self::Histories(all) => Error::invalid(format!(
                "{path} has {} histories (diverged series of checkpoints), because a job started while the \
                 nodes of an earlier job were unreachable: {}",
                all.len(),
                all.join("; "),
            ))
            .with_remedies([
                CHOOSE.after(format!(". To keep one, move {path} aside on the nodes of the others, or use")),
                start_over(
                    "N is its step. If several have that step, run rank 0 on one of its nodes. To \
                     abandon all",
                ),
            ]),
            Self::ForeignRecords => Error::invalid(format!(
                "{path} still has records of a job that diverged from this run, in the bucket or on a node \
                 whose agent cannot write. To continue the bucket's run, move {path} aside on \
                 the nodes. Otherwise repair that node's disk, or move {path} aside there"
            )),
            Self::Overtaken { other, own } => Error::invalid(format!(
                "{path} has 2 histories (diverged series of checkpoints), because attempt {} has saved steps \
                 that a later start could not reach",
                other.0.attempt.number,
            ))
            .with_remedies([keep(&other), own.as_ref().map_or_else(from_zero, keep)]),
            Self::PartlyDeleted { nodes, away } => {
                let (kind, doubt) = match away {
                    Some(who) => (ErrorKind::Unavailable, format!("there is no answer from {who}")),
                    None => (ErrorKind::Invalid, "other disks still have it".into()),
                };
                of_kind(kind, format!("{path} was deleted on {nodes}, but {doubt}")).with_remedies([
                    from_zero(),
                    CHOOSE.after(". To resume the old run from its newest step N, use"),
                ])
            }
            Self::OtherStorage { nodes } => of_kind(ErrorKind::Unavailable, format!(
                "{path} is empty{}{nodes}, and is on other storage than at the last start, whose \
                 checkpoints are still in memory. To continue the run, mount its storage and start the \
                 job again",
                if nodes.is_empty() { "" } else { " on " },
            ))
            .with_remedies(or_choose("in memory")),
            Self::EmptyBucket { url, is_same_store: true } => Error::invalid(format!(
                "{url} was deleted, but its local folder {path} still has checkpoints"
            ))
            .with_remedies(or_choose("in that folder")),
            Self::EmptyBucket { url, is_same_store: false } => of_kind(ErrorKind::Unavailable, format!(
                "{url} is empty, and may lead to other storage than at the last start, whose checkpoints \
                 are still on the job's nodes. To continue the run, check the URL's endpoint or mount, \
                 and start the job again"
            ))
            .with_remedies(or_choose("on the nodes")),
            Self::Beside(run) => beside(&run),
            Self::SilentTier { tier, has_older } => silent_tier(&tier, has_older),
            Self::MissingNodes { risk, older, has_waited } => {
                let who = &risk.who;
                let at_stake = risk.at_stake();
                let again = if risk.may_appear { ". Start the job again when they are back" } else { "" };
                let text = match &older {
                    Some(older) => format!(
                        "{who}{again}. The newest checkpoint that can be restored now is {older}, and a \
                         resume from it abandons {at_stake}"
                    ),
                    None => format!("{who}{again}. No older checkpoint can be restored"),
                };
                let error = match (has_waited, risk.may_appear) {
                    (true, _) => Error::Deadline {
                        what: "an answer from every node that may hold a newer checkpoint".into(),
                        seconds: wait.as_secs_f64(),
                        missing: format!(": {text}"),
                    },
                    (_, true) => of_kind(ErrorKind::Unavailable, format!("this job does not run on {text}")),
                    _ => Error::invalid(text),
                };
                match older {
                    Some(_) => error.with_hint(Hint::AcceptOlder),
                    None => error.with_remedies([start_over(&format!("If {at_stake} is lost for good"))]),
                }
            }
            Self::AllDamaged(why) => of_kind(ErrorKind::Corrupt, format!(
                "the run has checkpoints, but none can be restored ({why}). Put good copies of these files \
                 back and run `tierkeep verify`"
            ))
            .with_remedies([from_zero()]),
        }
    }
}

fn silent_tier(tier: &str, has_older: bool) -> Error {
    let error = |next: &str| Error::Shared {
        kind: ErrorKind::Unavailable,
        message: format!("could not look for checkpoints in {tier}. {next}"),
    };
    if has_older {
        return error("It may hold a newer one").with_hint(Hint::AcceptOlder);
    }
    error("Start the job again when it is back").with_remedies([Action::Fresh.after(
        ". accept_older does not start at step 0 without that tier: to do that, set it and also use",
    )])
}

fn beside(run: &RunBeside) -> Error {
    let mistake = match run {
        RunBeside::WithoutSpace(path) => format!(
            "{path}, because its own path has white space at the end. To resume that run, remove the \
             white space"
        ),
        RunBeside::Disk(disk) => format!(
            "{disk}, because disk= names the directory that contains a run's folder. To add a bucket to \
             that run, pass the parent of {disk} as disk=, and end the URL with the run's name"
        ),
    };
    Error::invalid(format!("this job would start at step 0 instead of resuming the run {mistake}"))
        .with_remedies([Action::Fresh.after(". To start a new run, use")])
}

fn keep((key, place): &Placed) -> Remedy {
    let choose = Action::Choose { step: Some(key.step.0), attempt: Some(key.attempt.number) };
    choose.after(format!(". To keep {key}{place}, use"))
}

fn other_job(
    path: &str,
    [own, theirs]: &[JobNames; 2],
    stored: Option<String>,
    replaced: Option<u32>,
) -> Error {
    let way_back = replaced.map(|attempt| {
        Action::Choose { step: None, attempt: Some(attempt) }
            .after(". That job has started the run over. To go back to step N of this job, use")
    });
    let way_on = theirs.iter().next().map(|name| {
        format!(" If both are the same job, pass job={name:?} or set TIERKEEP_JOB to that name.")
    });
    let fresh = Action::Fresh.after(format!(
        ".{} Otherwise give this job a path of its own, or abandon the other job's steps with",
        way_on.unwrap_or_default()
    ));
    Error::invalid(format!(
        "{path} has the run of {}{}, and this is {}",
        theirs.describe(),
        stored.map(|stored| format!(" ({stored})")).unwrap_or_default(),
        own.describe(),
    ))
    .with_remedies(way_back.into_iter().chain([fresh]))
}
