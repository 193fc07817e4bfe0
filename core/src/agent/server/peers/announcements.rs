//! Receives what a run's leader announces to all nodes, and answers who leads.

use tierkeep_proto::peer::{self as wire, reply::Answer};

use super::later_attempts::keep_rollback;
use crate::{
    agent::{protocol::convert, server::local_run::LocalRun},
    catalog::attempt,
    cluster::{notice::Notice, shared::LeaderInfo},
    error::{Error, Result},
};

pub(super) fn notice(run: LocalRun<'_>, notice: Notice) -> Result<Answer> {
    notice.clone().receive(&run.node.cluster, run.location, (&run.ram_dir(), &run.home()))?;
    if let Notice::Pointer(pointer) = &notice {
        run.node.health.known.note_pointer(run.location, pointer);
    }
    if let Notice::Pin { key, is_pinned } = notice {
        for hosted in run.ranks().iter().filter(|at| at.who.uid == run.location.uid) {
            hosted.session.share_pin(key.step, Some(key.clone()), is_pinned)?;
        }
    }
    Ok(Answer::Done(wire::Done {}))
}

/// Another agent has sent the attempt record of a run's leader. The run may have ranks on this node.
pub(super) fn receive(run: LocalRun<'_>, from: String, lead: wire::Lead) -> Result<Answer> {
    let record = convert::record_of(&lead.record)?;
    record.check_itself()?;
    run.check_same_run(&record)?;
    let bytes = lead.record;
    // Do this first, so that ranks that wait for the leader need not wait for a disk.
    let led =
        LeaderInfo { node: from, relay: lead.relay, record: record.clone(), bytes: bytes.clone() };
    run.node.cluster.lead(run.location, led);
    // A rank that still writes here for an older attempt learns from these files that the attempt
    // is over.
    for hosted in run.ranks().iter().filter(|at| at.who.uid == run.location.uid) {
        for tier in [&hosted.session.storage.ram, &hosted.session.storage.disk] {
            attempt::keep(&**tier, &record, &bytes)?;
        }
        hosted.session.storage.notifier.notify();
    }
    keep_rollback(run, &record, &bytes)?;
    Ok(Answer::Done(wire::Done {}))
}

pub(super) fn who_leads(run: LocalRun<'_>) -> Result<Answer> {
    let led = run.node.cluster.led(run.location);
    let led = led.ok_or_else(|| Error::NotFound {
        what: "the lead rank (usually rank 0) of this run".into(),
    })?;
    Ok(Answer::Led(wire::Led {
        node: led.node.clone(),
        relay: led.relay.clone(),
        record: led.bytes.clone(),
    }))
}
