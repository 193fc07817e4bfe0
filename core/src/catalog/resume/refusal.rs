//! Why a start is refused, and what the user can do. The lock and `session::start::other_job` refuse a run
//! that a live job has.

use std::time::Duration;

use super::{doubt::Risk, storage::RunBeside};
use crate::{
    config::job::JobNames,
    error::{Error, ErrorKind, Hint, advice::Remedy},
    format::paths::CheckpointKey,
    util::text::shell_word,
};

/// A checkpoint, and for messages its nodes.
type Placed = (CheckpointKey, String);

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
        let start_over = format!(
            "remove the run (`tierkeep rm --force {path}` on a node that has it; if the run is in a \
             bucket, give its URL), or use {}",
            Remedy::Fresh
        );
        let or_choose = |what_is_left: &str| {
            format!(
                "To start at step 0, run `tierkeep rm --yes {}`, or use {}. To resume from step N \
                 {what_is_left}, which `tierkeep ls` lists, use {}",
                shell_word(path),
                Remedy::Fresh,
                Remedy::choose(None, None)
            )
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
                 nodes of an earlier job were unreachable: {}. To keep one, move {path} aside on the nodes \
                 of the others, or use {}. N is its step. If several have that step, run rank 0 on one of \
                 its nodes. To abandon all, {start_over}",
                all.len(),
                all.join("; "),
                Remedy::choose(None, None)
            )),
            Self::ForeignRecords => Error::invalid(format!(
                "{path} still has records of a job that diverged from this run, in the bucket or on a node \
                 whose agent is too old or cannot write. To continue the bucket's run, move {path} aside on \
                 the nodes. Otherwise upgrade that node's agent, or move {path} aside there"
            )),
            Self::Overtaken { other, own } => Error::invalid(format!(
                "{path} has 2 histories (diverged series of checkpoints), because attempt {} has saved steps \
                 that a later start could not reach. {}. {}",
                other.0.attempt.number,
                keep(&other),
                own.as_ref().map_or(format!("To start at step 0, {start_over}"), keep),
            )),
            Self::PartlyDeleted { nodes, away } => {
                let (kind, doubt) = match away {
                    Some(who) => (ErrorKind::Unavailable, format!("there is no answer from {who}")),
                    None => (ErrorKind::Invalid, "other disks still have it".into()),
                };
                of_kind(kind, format!(
                    "{path} was deleted on {nodes}, but {doubt}. To start at step 0, {start_over}. To resume \
                     the old run from its newest step N, use {}",
                    Remedy::choose(None, None)
                ))
            }
            Self::OtherStorage { nodes } => of_kind(ErrorKind::Unavailable, format!(
                "{path} is empty{}{nodes}, and is on other storage than at the last start, whose \
                 checkpoints are still in memory. To continue the run, mount its storage and start the \
                 job again. {}",
                if nodes.is_empty() { "" } else { " on " },
                or_choose("in memory")
            )),
            Self::EmptyBucket { url, is_same_store: true } => Error::invalid(format!(
                "{url} was deleted, but its local folder {path} still has checkpoints. {}",
                or_choose("in that folder")
            )),
            Self::EmptyBucket { url, is_same_store: false } => of_kind(ErrorKind::Unavailable, format!(
                "{url} is empty, and may lead to other storage than at the last start, whose checkpoints \
                 are still on the job's nodes. To continue the run, check the URL's endpoint or mount, \
                 and start the job again. {}",
                or_choose("on the nodes")
            )),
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
                    None => format!(
                        "{who}{again}. No older checkpoint can be restored. If {at_stake} is lost for good, \
                         {start_over}"
                    ),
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
                if older.is_some() { error.with_hint(Hint::AcceptOlder) } else { error }
            }
            Self::AllDamaged(why) => of_kind(ErrorKind::Corrupt, format!(
                "the run has checkpoints, but none can be restored ({why}). Put good copies of these files \
                 back and run `tierkeep verify`. To start at step 0, {start_over}"
            )),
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
    error(&format!(
        "Start the job again when it is back. accept_older does not start at step 0 without that tier: \
         to do that, set it and also use {}",
        Remedy::Fresh
    ))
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
    Error::invalid(format!(
        "this job would start at step 0 instead of resuming the run {mistake}. To start a new run, use {}",
        Remedy::Fresh
    ))
}

fn keep((key, place): &Placed) -> String {
    let remedy = Remedy::choose(Some(key.step.0), Some(key.attempt.number));
    format!("To keep {key}{place}, use {remedy}")
}

fn other_job(
    path: &str,
    [own, theirs]: &[JobNames; 2],
    stored: Option<String>,
    replaced: Option<u32>,
) -> Error {
    let way_back = replaced.map(|attempt| {
        format!(
            " That job has started the run over. To go back to step N of this job, use {}.",
            Remedy::choose(None, Some(attempt))
        )
    });
    let way_on = theirs.iter().next().map(|name| {
        format!(" If both are the same job, pass job={name:?} or set TIERKEEP_JOB to that name.")
    });
    let fresh = Remedy::Fresh;
    Error::invalid(format!(
        "{path} has the run of {}{}, and this is {}.{}{} Otherwise give this job a path of its own, or \
         abandon the other job's steps with {fresh}",
        theirs.describe(),
        stored.map(|stored| format!(" ({stored})")).unwrap_or_default(),
        own.describe(),
        way_back.unwrap_or_default(),
        way_on.unwrap_or_default(),
    ))
}
