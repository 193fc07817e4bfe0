//! Compares the status with a real resume. After a history with faults, an agent says which step would
//! survive each loss. Then one of these losses happens, and the job must resume from exactly that step.

use std::time::Duration;

use tierkeep::{
    Fallback, Target,
    agent::server::health::{Level, RunHealth, Scope, Survivor},
};

use crate::{
    cluster::{self, Cluster, GOSSIP, NEVER},
    faults::Fault,
    job::Outcome,
    loss,
    oracle::{Nodes, Permission},
    os::{self, process},
    trial::{self, Trial},
};

pub fn run(cluster: &'static Cluster, seed: u64) -> Outcome<()> {
    let mut trial = trial::prepare(cluster, seed);
    live(&mut trial).map_err(|violation| loss::report(violation, || trial.check_no_data_is_lost()))
}

fn live(trial: &mut Trial) -> Outcome<()> {
    let cluster = trial.cluster;
    trial.restart()?;
    trial.run.save_to_all_tiers()?;
    trial.train()?;
    if trial.dice.once_in(2) {
        trial.interrupt()?;
        trial.restart()?;
        trial.train()?;
    }
    trial.run.job.kill();
    trial.bring_back();
    trial.run.is_disturbed = true;
    if trial.dice.once_in(3) {
        trial.strike(Fault::NodesLost);
    }
    os::sleep(GOSSIP);
    trial.pause(Duration::from_secs(30));
    if trial.setup.idle < NEVER {
        // A status is about the present. Memory that is freed later may have had a copy that it has counted.
        trial.run.oracle.ram_may_be_freed();
        os::sleep(3 * trial.setup.idle);
    }
    let status = settled_status(trial)?;
    note!("{status:?}");
    let step = |left: Option<Survivor>| left.map_or(0, |left| left.step);
    let claims = &status.survives;
    let is_at_risk = claims.process.is_some() && step(claims.node).min(step(claims.power)) == 0;
    if is_at_risk && status.level == Level::Ok {
        return Err("the status is ok, although one fault would lose the run".into());
    }
    let running = cluster.running();
    let worst = status.critical_nodes.iter().min_by_key(|(_, left)| **left);
    let victim = worst.map_or(*trial.dice.pick(&running), |(node, _)| cluster::number(node));
    let (loss, claim) = claims.by_loss()[trial.dice.below(4)];
    happens!("Loss of {loss}");
    if loss.starts_with("power") {
        process::kill(&running.iter().flat_map(|node| process::on(*node)).collect::<Vec<_>>());
        running.iter().for_each(|node| trial.power_off(*node));
        trial.run.oracle.power_is_cut();
        let back = running.iter().filter(|node| loss == "power" || **node != victim);
        back.for_each(|node| cluster.start_agent(*node));
    }
    if loss.ends_with("node") {
        trial.lose(victim);
    }
    trial.run.nodes = trial.any_nodes(trial.run.nodes.len());
    os::sleep(GOSSIP);
    let mut options = Target::Newest.strict();
    if trial.setup.is_strict {
        options.fallback = Fallback::AnyStep;
    }
    let mut found = trial.run.try_start(&options, None)?;
    if !trial.setup.is_strict && found.as_ref().is_err_and(|e| e.contains("TIERKEEP_ACCEPT_OLDER"))
    {
        happens!("NeedsAcceptOlder");
        options.fallback = Fallback::AnyStep;
        found = trial.run.try_start(&options, None)?;
    }
    let found = match found {
        // The status reads no payloads, and does not choose between two histories.
        Err(e) if trial.run.damaged > 0 && e.contains("no tier has a good") => return Ok(()),
        Err(e) if e.contains("rollback=True") => return Ok(()),
        found => found.unwrap_or(0),
    };
    // After a power cut, the victim need not be the worst node to lose.
    let most = if loss == "power_and_node" { claims.power } else { claim };
    happens!("{}", if found == 0 { "NothingLeft" } else { "StepLeft" });
    if (step(claim)..=step(most)).contains(&found) {
        return Ok(());
    }
    if trial.run.job.is_alive() {
        let permission = if options.fallback == Fallback::AnyStep {
            Permission::AcceptOlder
        } else {
            Permission::None
        };
        // If the oracle objects to this start, it also objects to the one that checks for lost data.
        let _ = trial.run.oracle.resumes(found, permission, &Nodes::new());
    }
    Err(format!("the status claims {claim:?} after a loss of {loss}, not step {found}"))
}

/// The status, once no copy has changed it between two checks.
pub fn settled_status(trial: &mut Trial) -> Outcome<RunHealth> {
    let cluster = trial.cluster;
    let mut nodes = cluster.running();
    nodes.retain(|node| !cluster.state().machines[*node].has_stale_certificate);
    trial.dice.shuffle(&mut nodes);
    let ask = |node: &usize| {
        let health = cluster.agent(*node).call(|agent| agent.health(Scope::Node, false));
        health.until(os::now() + Duration::from_secs(60)).expect("an answer").runs.pop()
    };
    let mut last = None;
    for _ in 0..20 {
        let status = nodes.iter().find_map(ask).unwrap_or_default();
        if last.replace(status.survives.clone()).as_ref() == Some(&status.survives) {
            return Ok(status);
        }
        os::sleep(Duration::from_millis(200));
    }
    Err("the status keeps changing without a job".into())
}
