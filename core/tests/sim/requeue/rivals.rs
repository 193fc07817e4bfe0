//! Scripts in which two starts of a run get the same number, because one of them could not reach the bucket.

use tierkeep::persist::save::Level;

use super::{
    Trial, launch,
    retention::all,
    setup::{RUN, Setup},
};
use crate::{
    bucket::Health,
    cluster::{Agents, Cluster, NEVER},
    dice::Dice,
    job::Outcome,
    run::SAVE_WITHIN,
};

/// Node 1 keeps the record of a start that the bucket has never seen, and that has saved nothing. Then it
/// runs rank 1 of a job whose leader knows the bucket's start with that number.
pub fn join_with_the_record_of_a_rival(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let setup = Setup { agents: Agents::OfJob(RUN), cluster_size: 4, ..Setup::on_local_disks(2) };
    let mut trial = Trial::new(cluster, Dice::new(seed), setup);
    trial.begin()?;
    trial.save(0)?;
    let step = trial.ledger.head;
    assert_eq!(trial.move_to([0, 2])?, step);
    trial.bucket.set_health(Health { down_until: NEVER, refusals: 0 });
    assert_eq!(trial.move_to([1, 3])?, step);
    assert!(trial.bucket.has_rival_of(&trial.attempt()));
    trial.job.kill();
    trial.nodes.iter().for_each(|node| cluster.kill_agent(*node));
    trial.bucket.end_faults();
    assert_eq!(trial.move_to([0, 1])?, step);
    all(trial.job.save(2 * step, None, Level::Object, SAVE_WITHIN))
}

impl Trial {
    /// Kills the job and its agents, and starts it on `nodes`. Returns the step that it resumes from.
    fn move_to(&mut self, nodes: [usize; 2]) -> Outcome<u64> {
        self.job.kill();
        self.nodes.iter().for_each(|node| self.cluster.kill_agent(*node));
        self.nodes = nodes.into();
        self.starts += 1;
        self.start_own_agents();
        self.job = self.setup.job(self.cluster, nodes.len());
        launch(&mut self.job, &nodes).result()?
    }
}
