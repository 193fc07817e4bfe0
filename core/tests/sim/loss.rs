//! A seed stops at its first violation, which may be harmless or may have cost a step. So each scenario then
//! ends all faults, and checks that the run still has the steps that it must have.

use std::sync::OnceLock;

use crate::job::Outcome;

/// The violation after which the check runs. A panic in the check must not hide it.
pub static VIOLATION: OnceLock<String> = OnceLock::new();

/// Runs `check`, and returns a message with both the violation and the result.
pub fn report(violation: String, check: impl FnOnce() -> Outcome<()>) -> String {
    note!("all faults end after this violation: {violation}");
    VIOLATION.get_or_init(|| violation.clone());
    match check() {
        Ok(()) => format!("{violation}; no data is lost"),
        Err(why) => format!("{violation}; data may be lost: {why}"),
    }
}

/// Each test runs a scenario, and causes a violation that its model knows nothing about.
mod reports {
    use std::{
        fs,
        os::unix::fs::FileExt,
        sync::atomic::{AtomicUsize, Ordering},
        time::Duration,
    };

    use tierkeep::tier::Tier;

    use crate::{
        bucket, claims,
        cluster::Cluster,
        common,
        job::{self, Job, Outcome},
        large, os, requeue,
        seeds::{self, Scenario},
        trial,
    };

    #[derive(Clone, Copy, PartialEq, Eq)]
    enum Harm {
        KillTrainers,
        DestroyAllCopies,
    }

    /// Does the harm before each save but the first.
    fn check_report(cluster: &'static Cluster, scenario: Scenario, harm: Harm) -> Outcome<()> {
        let saves = AtomicUsize::new(0);
        let before_save = move |job: &Job| {
            if saves.fetch_add(1, Ordering::Relaxed) == 0 {
                return;
            }
            job.kill();
            if harm == Harm::DestroyAllCopies {
                os::sleep(Duration::from_millis(500)); // The agents finish their copies.
                destroy_payloads(cluster);
            }
        };
        assert!(job::BEFORE_SAVE.set(Box::new(before_save)).is_ok());
        let message = scenario(cluster, SEED).expect_err("a violation");
        note!("{message}");
        let expected = match harm {
            Harm::KillTrainers => "; no data is lost",
            Harm::DestroyAllCopies => "; data may be lost: ",
        };
        match message.split_once(expected) {
            Some((violation, _)) if Some(violation) == super::VIOLATION.get().map(|it| &**it) => {
                Ok(())
            }
            _ => Err(format!("the report lacks {expected:?}: {message}")),
        }
    }

    /// With this seed, each scenario waits for its first save, and saves again.
    const SEED: u64 = 8;

    fn destroy_payloads(cluster: &Cluster) {
        for file in common::files(cluster.root()) {
            if file.extension().is_some_and(|end| end == "safetensors" || end == "xor") {
                let file = fs::File::options().write(true).open(cluster.root().join(file)).unwrap();
                let length = file.metadata().unwrap().len() as usize;
                file.write_all_at(&vec![0xaa; length], 0).unwrap();
            }
        }
        if let Some(bucket) = bucket::CURRENT.get() {
            bucket.end_faults(); // The seed may have chosen an outage.
            delete_payloads(&**bucket, "");
        }
    }

    fn delete_payloads(bucket: &dyn Tier, dir: &str) {
        for entry in bucket.list(dir).unwrap() {
            let path = format!("{dir}/{}", entry.name);
            let path = path.trim_start_matches('/');
            if entry.is_dir {
                delete_payloads(bucket, path);
            } else if path.contains(".safetensors") {
                bucket.delete(path).unwrap();
            }
        }
    }

    macro_rules! tests_of {
        ($name:ident, $scenario:expr) => {
            mod $name {
                use super::*;

                #[test]
                fn harmless_violation_reports_that_no_data_is_lost() {
                    seeds::check(1, 1, |cluster, _| {
                        check_report(cluster, $scenario, Harm::KillTrainers)
                    });
                }

                #[test]
                fn violation_with_destroyed_copies_reports_the_loss() {
                    seeds::check(1, 1, |cluster, _| {
                        check_report(cluster, $scenario, Harm::DestroyAllCopies)
                    });
                }
            }
        };
    }

    mod slow {
        use super::*;

        tests_of!(faults, trial::run);
        tests_of!(requeues, requeue::run);
        tests_of!(retention, requeue::retention::run);
        tests_of!(speeds, requeue::speeds::run);
        tests_of!(status, claims::run);
        tests_of!(large_job, large::run);
    }
}
