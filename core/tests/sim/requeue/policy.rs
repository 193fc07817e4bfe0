//! The rules of a restart with default options, as checks of what the ranks have seen. Each error begins
//! with the kind of the violation.
//!
//! The failure messages cite these rules by number:
//!
//! 1. The job resumes from the newest acknowledged step that still exists on its nodes, in its folder or in
//!    its bucket. A newer step may have been on the disk of a node that is now missing. If the job finds a
//!    record of such a step, it must name that step in a warning.
//! 2. If a restart resumes from an older step, the run's history branches. Later restarts must continue the
//!    new branch, and the old steps must stay readable until it has passed them.
//! 3. A restart takes at most 3 s. It may take longer only in these cases:
//!    - It waits for a node, an installed agent or the bucket that is down. It must log such a wait if that
//!      exceeds 10 s.
//!    - An earlier job is frozen. The restart can take over that job's lock on the run only when the lock
//!      has expired.
//! 4. A restart must never begin again at step 0 if the run is known to have steps in its most durable
//!    tier, such as the bucket. Nor may a restart fail with an error, except in these cases:
//!    - Another job is still using the run.
//!    - The path holds a different run.
//!    - The most durable tier cannot be reached, and no other tier has a step.
//! 5. If a restart fails, all ranks get an error with the same cause, at most 3 s after rank 0. If the
//!    cause is missing nodes, the error names a command or an environment variable that lets the user
//!    continue.
//! 6. Adding a tier never weakens the guarantees of another. For example, an outage of the bucket must not
//!    keep the job from resuming from disk.
//!
//! Rule 2 has an exception. A job that starts during an outage of the bucket cannot read the records of
//! earlier restarts there, so it may resume on the wrong branch. When the bucket answers again and has the
//! record of a restart that the job did not know of, the job must end. All its ranks must get an error, at
//! the latest at its first upload.
//!
//! All ranks must restore the same step bit for bit, and a read-only process must choose that step too.
//! After a crash inside `save`, it may choose an older one until the agents have completed the last step.

use std::time::Duration;

use tierkeep::{persist::save::Level, util::events::Event};

use super::{
    ledger::{Ledger, Reach},
    setup::{Disks, Setup},
};
use crate::job::{NO_ANSWER, Outcome};

/// How long a start may take if it has nothing to wait for, and a refusal to get to all ranks.
const AT_ONCE: Duration = Duration::from_secs(3);

/// A longer wait must be logged.
const SILENT_MAX: Duration = Duration::from_secs(10);

/// One start, as its ranks have seen it.
pub struct Start {
    /// The step or the error of each rank, and how long it took.
    pub ranks: Vec<(Outcome<u64>, Duration)>,
    pub events: Vec<Event>,
}

impl Start {
    /// The step or the error on which all ranks agree.
    pub fn result(&self) -> Outcome<Outcome<u64>> {
        let ranks = &self.ranks;
        let (first, decided) = &self.ranks[0];
        for (result, took) in ranks {
            let violation = match (first, result) {
                (_, Err(e)) if e == NO_ANSWER => "rule 5, a rank hangs",
                (Ok(a), Ok(b)) if a == b => continue,
                (Ok(_), Ok(_)) => "safety, the ranks resume from different steps",
                (Ok(_), Err(_)) | (Err(_), Ok(_)) => "rule 5, only some ranks fail",
                _ if *took > *decided + AT_ONCE => "rule 5, a rank is refused late",
                (Err(a), Err(b)) if has_same_cause(a, b) => continue,
                _ => "rule 5, the ranks get different causes",
            };
            return Err(format!("{violation}: {ranks:?}"));
        }
        Ok(first.clone())
    }

    fn has_logged(&self, text: &str) -> bool {
        self.events.iter().any(|event| event.text.contains(text))
    }

    /// `can_come`: an installed agent or the bucket did not answer.
    pub fn check_wait(&self, can_come: bool) -> Outcome<()> {
        let took = self.ranks.iter().map(|(_, took)| *took).max().unwrap();
        if took > AT_ONCE && !can_come {
            return Err(format!("rule 3, it waits for nothing: {took:?}"));
        }
        if took > SILENT_MAX && !self.has_logged("wait") {
            return Err(format!("rule 3, a wait is not logged: {took:?}"));
        }
        Ok(())
    }

    pub fn check_resume(
        &self,
        step: u64,
        setup: &Setup,
        ledger: &Ledger,
        reach: &Reach,
    ) -> Outcome<()> {
        if step > 0 && !ledger.includes(step, step) {
            return Err(format!("safety, nobody has saved the step: {step}"));
        }
        if let Some((floor, level)) = ledger.floor(reach).filter(|it| !ledger.includes(step, it.0))
        {
            let violation = if step == 0 || ledger.includes(floor, step) {
                "rule 1, a restorable step is skipped"
            } else {
                "rule 2, an earlier branch continues"
            };
            return Err(format!("{violation}: step {step}, although {floor} is at {level:?}"));
        }
        let known = ledger.known_from_a_disk(reach);
        let is_durable = if setup.has_shared_storage() {
            ledger.has_reached(Level::Object)
        } else {
            known.is_some()
        };
        if step == 0 && is_durable {
            return Err(format!("rule 4, a run with durable steps starts over: {reach:?}"));
        }
        let is_named = |left| ledger.since(left).any(|it| self.has_logged(&format!("step {it}")));
        match known.filter(|known| *known > step && !is_named(*known)) {
            Some(left) => Err(format!("rule 1, no warning names the step left behind: {left}")),
            None => Ok(()),
        }
    }
}

/// Whether a rank's error has the beginning of rank 0's, apart from the numbers of ranks and processes.
fn has_same_cause(first: &str, other: &str) -> bool {
    let [first, other] = [first, other].map(|it| it.replace(|c: char| c.is_ascii_digit(), ""));
    other.contains(first.get(..60).unwrap_or(&first))
}

/// A start may fail only if no step has to be restorable, and a tier that may have one is out of reach.
pub fn check_refusal(error: &str, setup: &Setup, ledger: &Ledger, reach: &Reach) -> Outcome<()> {
    let is_bucket_down = setup.has_bucket && !reach.has_bucket;
    let violation = match ledger.floor(reach) {
        _ if error.contains("histories") && ledger.has_two_runs => return Ok(()),
        _ if error.contains("histories") => "rule 2, branches stop the job",
        Some(_) if is_bucket_down => "rule 6, the bucket stops a resume from another tier",
        Some((_, level))
            if level == Level::Object || (level == Level::Disk && setup.disks == Disks::Shared) =>
        {
            "rule 6, no resume from shared storage"
        }
        Some(_) => "rule 1, no resume from the nodes",
        None if is_bucket_down => return Ok(()),
        None if setup.has_shared_storage() => "rule 4, no start at step 0",
        None if error.contains("TIERKEEP_") || error.contains("`tierkeep ") => return Ok(()),
        None => "rule 5, the remedy is no command or variable",
    };
    Err(format!("{violation}: {error}"))
}
