//! `tierkeep agent self-test`: one pod of `helm test`.
//!
//! The pods are the ranks of a small job. They save a step and then restart with their ranks rotated, so each
//! restores the bytes that another pod has saved through another agent.

use std::{io::Write, sync::Arc, time::Duration};

use tierkeep::{
    Checkpointer, Config, Level, SaveRequest, State, Target,
    agent::client::reader::Access,
    format::manifest::Meta,
    state::{
        Memory, Tensor, TensorSpec, copy,
        dtype::Dtype,
        strided::Address,
        value::{Lib, TensorRef, Value},
    },
    util::clock::{Clock, SystemClock},
};

use crate::{
    cli::SelfTest,
    exit::{FAILED, Failure, OK},
};

const TENSOR: &str = "pattern";
const TENSOR_BYTES: usize = 256 << 10;
const WAIT: Duration = Duration::from_secs(60);

pub(crate) fn run(args: &SelfTest, out: &mut dyn Write) -> Result<i32, Failure> {
    let saver = open(args, args.index)?;
    saver.begin(&Target::New.strict())?;
    let bytes = pattern(args.index);
    // SAFETY: without overlap, `bytes` is read only during the call.
    let save = unsafe { saver.save(request(&bytes)) }?;
    for level in [Level::Ram, Level::Peer, Level::Disk] {
        if level == Level::Peer && args.pods == 1 {
            continue;
        }
        if !save.poll(level, false, WAIT)? {
            return Err(failed(&format!("the save did not reach the {} tier", level.name())));
        }
        writeln!(out, "rank {} saved to the {} tier", args.index, level.name())?;
    }
    close(saver)?;

    let rank = (args.index + 1) % args.pods;
    let restorer = open(args, rank)?;
    let shard = restorer.begin(&Target::Newest.strict())?;
    let shard = shard.ok_or_else(|| failed("the restart did not find the saved step"))?;
    if !shard.tensors().all(|t| t.dtype == "U8" && t.shape == [TENSOR_BYTES as u64]) {
        return Err(failed("the restart found other tensors than were saved"));
    }
    let mut restored = vec![0; TENSOR_BYTES];
    let target = copy::Memory::Bytes(Address::new(restored.as_mut_ptr()));
    // SAFETY: `restored` has the tensor's size, and nothing else uses it during the call.
    unsafe { shard.read(&[(TENSOR.to_owned(), target)].into(), Some(1)) }?;
    drop(shard);
    if restored != pattern(rank) {
        return Err(failed("the restored bytes differ from the saved ones"));
    }
    writeln!(out, "restored the shard of rank {rank}, bit for bit")?;
    // The leader must stay until all pods have restored. A second save waits for them.
    // SAFETY: as above.
    let save = unsafe { restorer.save(SaveRequest { step: 2, ..request(&restored) }) }?;
    if !save.poll(Level::Disk, false, WAIT)? {
        return Err(failed("the save after the restart did not reach the disk tier"));
    }
    close(restorer)?;
    if rank == args.pods - 1 {
        remove(args)?;
    }
    Ok(OK)
}

/// Removes the run from all nodes. The agents refuse that until the other pod has closed it too.
fn remove(args: &SelfTest) -> tierkeep::Result<()> {
    let access = Access::new(Some(args.socket.clone().into()), None);
    let end = SystemClock.monotonic() + WAIT;
    loop {
        match access.remove(&args.run, false, false) {
            Err(_) if SystemClock.monotonic() < end => {
                SystemClock.pause(Duration::from_millis(500))
            }
            removed => return removed.map(drop),
        }
    }
}

fn open(args: &SelfTest, rank: u32) -> tierkeep::Result<Checkpointer> {
    Checkpointer::open(Config {
        agent: Some(args.socket.clone()),
        rank,
        world: args.pods,
        savers: (0..args.pods).collect(),
        lock_wait: WAIT,
        ..Config::new(&args.run)?
    })
}

fn close(checkpointer: Checkpointer) -> Result<(), Failure> {
    let is_closed = checkpointer.close(WAIT, false)?;
    drop(checkpointer);
    if is_closed { Ok(()) } else { Err(failed("the run did not close in time")) }
}

fn pattern(rank: u32) -> Vec<u8> {
    (rank..).flat_map(u32::to_le_bytes).take(TENSOR_BYTES).collect()
}

fn request(bytes: &[u8]) -> SaveRequest {
    let spec = Arc::new(TensorSpec {
        name: TENSOR.into(),
        dtype: Dtype::U8,
        shape: vec![bytes.len() as u64],
        part_of: None,
        held_by: Vec::new(),
    });
    let leaf = TensorRef { name: TENSOR.into(), lib: Lib::Numpy, param: false, global: None };
    let tree = Value::Dict(vec![(Value::Str(TENSOR.into()), Value::Tensor(leaf))]);
    let memory = Memory::Contiguous(Address::read_only(bytes.as_ptr()));
    SaveRequest {
        step: 1,
        state: State { tree, tensors: vec![Tensor { spec, memory, late: false }] },
        meta: Meta::default(),
        overlap: false,
        bring: None,
        skip_if_busy: false,
        keep_alive: Box::new(()),
        interrupted: None,
    }
}

fn failed(why: &str) -> Failure {
    Failure::own(FAILED, why, "run `tierkeep status --cluster` in an agent's pod, and read its log")
}
