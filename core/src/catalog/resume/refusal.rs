//! Why a start is refused, and what the user can do. The lock and `session::start::other_job` refuse a run
//! that a live job has.

use std::time::Duration;

use super::{doubt::Risk, request::Fallback};
use crate::{
    config::job::JobNames,
    error::{Error, ErrorKind, Hint, advice::Remedy},
    format::paths::CheckpointKey,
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
    /// `needs`: what would let the start do without the tier.
    SilentTier {
        tier: String,
        needs: Option<Fallback>,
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
            Self::SilentTier { tier, needs } => silent_tier(&tier, needs),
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

fn silent_tier(tier: &str, needs: Option<Fallback>) -> Error {
    let error = |message| Error::Shared { kind: ErrorKind::Unavailable, message };
    match needs {
        None => error(format!(
            "this run had checkpoints, and they can only be in {tier}. Start the job again when it is back. \
             accept_older=True does not start a run over: that needs {}",
            Remedy::Fresh
        )),
        Some(Fallback::AnyTier) => error(format!(
            "could not look for checkpoints in {tier}. Start the job again when it is back. \
             TIERKEEP_ACCEPT_OLDER does not start at step 0 without that tier. To do that, use {}",
            Remedy::StartWithoutTier
        )),
        Some(_) => {
            error(format!("could not look for checkpoints in {tier}. It may hold a newer one"))
                .with_hint(Hint::AcceptOlder)
        }
    }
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
