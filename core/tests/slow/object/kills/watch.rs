//! What a job asks of its bucket, seen from between: it is killed at a chosen request, and where it was then
//! is known.

use std::{
    collections::BTreeMap,
    sync::{Arc, Condvar, Mutex},
    time::Duration,
};

use crate::slow::object::{
    proxy::{Behavior, Proxy, Request},
    servers,
};

/// What a request does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    /// Parts of a large payload, and around them.
    Begin,
    Part,
    Complete,
    /// A small payload.
    SinglePut,
    Manifest,
    Seal,
    Tombstone,
    /// Of anything; the body says of what.
    Delete,
    /// Of an unfinished upload.
    Abort,
    /// An attempt's.
    Record,
    Look,
}

impl Operation {
    fn of(request: &Request) -> Self {
        let path = request.target.split('?').next().unwrap_or("");
        let name = path.rsplit('/').next().unwrap_or("");
        match &*request.method {
            "DELETE" if request.target.contains("uploadId=") => Self::Abort,
            "DELETE" => Self::Delete,
            "POST" if request.is_begin() => Self::Begin,
            "POST" if request.is_complete() => Self::Complete,
            "POST" => Self::Delete, // Of many.
            "PUT" if request.is_part() => Self::Part,
            "PUT" if name.ends_with(".safetensors") => Self::SinglePut,
            "PUT" if name.starts_with("rank-") => Self::Manifest,
            "PUT" if name == "CHECKPOINT.json" => Self::Seal,
            "PUT" if name == "DELETED.json" => Self::Tombstone,
            "PUT" => Self::Record,
            _ => Self::Look,
        }
    }

    fn phase(self) -> Option<Phase> {
        match self {
            Self::Begin | Self::Part | Self::Complete | Self::SinglePut => Some(Phase::Upload),
            Self::Manifest | Self::Seal => Some(Phase::Seal),
            Self::Tombstone | Self::Delete | Self::Abort => Some(Phase::Collection),
            Self::Record | Self::Look => None,
        }
    }
}

/// Where a job is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Nothing was written yet, but for its record.
    Start,
    Upload,
    /// From the first shard that is there to the seal.
    Seal,
    /// It is sealed, and nothing of the next one has begun.
    Rest,
    Collection,
}

/// What becomes of the request at which the job is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    /// It is done meanwhile.
    Passes,
    /// It is done when whoever sent it is dead.
    Late,
    /// It never arrives.
    Lost,
}

/// The request at which the job is killed: the so many-th of its kind.
#[derive(Clone, Copy, Debug)]
pub(super) struct Aim {
    pub(super) operation: Operation,
    pub(super) number: u64,
    pub(super) end: End,
}

#[derive(Debug, Default)]
struct Life {
    aim: Option<Aim>,
    met: bool,
    released: bool,
    counts: BTreeMap<Operation, u64>,
    last: Option<Operation>,
}

/// The way to the bucket.
pub(super) struct Watch {
    pub(super) proxy: Proxy,
    life: Arc<(Mutex<Life>, Condvar)>,
}

impl Watch {
    pub(super) fn new() -> Self {
        let life = Arc::<(Mutex<Life>, Condvar)>::default();
        let seen = life.clone();
        let proxy = Proxy::start(servers::s3_port(), move |request| see(&seen, request));
        Self { proxy, life }
    }

    pub(super) fn begin(&self, aim: Option<Aim>) {
        *self.life.0.lock().expect("lock") = Life { aim, ..Life::default() };
    }

    /// The request that is aimed at is there, or comes in a moment.
    pub(super) fn is_met(&self, within: Duration) -> bool {
        let (life, changed) = &*self.life;
        let life = life.lock().expect("lock");
        changed.wait_timeout_while(life, within, |life| !life.met).expect("lock").0.met
    }

    /// It goes where it goes.
    pub(super) fn release(&self) {
        self.life.0.lock().expect("lock").released = true;
        self.life.1.notify_all();
    }

    pub(super) fn count(&self, operation: Operation) -> u64 {
        self.life.0.lock().expect("lock").counts.get(&operation).copied().unwrap_or(0)
    }

    /// Collection and upload may go on at once: then it is told by what is on its way.
    pub(super) fn phase(&self) -> Phase {
        let in_flight = self.proxy.in_flight();
        let now = in_flight.iter().filter_map(|request| Operation::of(request).phase()).max();
        let last = self.life.0.lock().expect("lock").last;
        now.unwrap_or(match last {
            None => Phase::Start,
            Some(Operation::Seal | Operation::Abort) => Phase::Rest,
            Some(Operation::Complete | Operation::SinglePut) => Phase::Seal,
            Some(operation) => operation.phase().unwrap_or(Phase::Start),
        })
    }
}

fn see((life, changed): &(Mutex<Life>, Condvar), request: &Request) -> Behavior {
    let operation = Operation::of(request);
    let mut life = life.lock().expect("lock");
    let count = life.counts.entry(operation).or_default();
    *count += 1;
    let count = *count;
    if operation.phase().is_some() {
        life.last = Some(operation);
    }
    let Some(aim) = life.aim.filter(|aim| aim.operation == operation && aim.number == count) else {
        return Behavior::Passes;
    };
    life.met = true;
    changed.notify_all();
    match aim.end {
        End::Passes => return Behavior::Passes,
        End::Late | End::Lost => {}
    }
    drop(changed.wait_while(life, |life| !life.released).expect("lock"));
    if aim.end == End::Lost { Behavior::Reset } else { Behavior::Passes }
}
