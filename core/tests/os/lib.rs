//! A small operating system for the simulation: processes, threads and time.
//!
//! The code under test is tierkeep as it ships, with its threads, locks, sockets and files. This crate
//! replaces the functions of libc by which that code waits or learns the time (`hooks`). madsim and turmoil
//! do not fit, because they schedule futures, and the core blocks threads.
//!
//! # Invariants
//!
//! - One thread runs at a time, until it waits or is preempted at a lock (`locks`). The seed chooses the
//!   next one, so a seed repeats exactly.
//! - Time stands still while any thread can run. Then it jumps to the next deadline.
//! - Each process has its own pid and its own table of open files, and so its own file locks.
//! - A killed process runs no more code, not even destructors.
//! - No thread is killed or frozen while it holds a lock that processes share, such as a `static` one.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)] // Only tests use this crate.
#![allow(clippy::missing_safety_doc)]

pub mod dice;
pub mod disk;
mod file_times;
pub mod heap;
mod hooks;
pub mod locks;
pub mod process;
mod sockets;

use std::{
    cell::Cell,
    collections::BTreeSet,
    sync::{
        Mutex,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use crate::dice::Dice;

pub type Pid = usize;
type Tid = usize;

/// After so many turns at the same instant, threads wake each other in a circle.
const TURNS_MAX: u64 = 300_000;

/// What a thread can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Address(usize),
    Exit(Tid),
    Death(Pid),
    Readable(usize),
    Writable(usize),
}

struct Thread {
    pid: Pid,
    /// Set to 1 to let the thread run.
    turn: &'static AtomicU32,
    waits: Option<(Vec<Event>, Option<Duration>)>,
    has_timed_out: bool,
    has_ended: bool,
    cpu: Duration,
}

#[derive(Default)]
struct ProcessState {
    threads: BTreeSet<Tid>,
    is_killed: bool,
    /// While the process is frozen: its threads that could run.
    frozen: Option<Vec<Tid>>,
    /// The machine, as an index into the disks.
    machine: Option<usize>,
    /// How many seconds its wall clock is ahead.
    skew: i64,
    cpu: Duration,
}

struct Os {
    now: Duration,
    dice: Dice,
    threads: Vec<Thread>,
    processes: Vec<ProcessState>,
    ready: Vec<Tid>,
    timers: BTreeSet<(Duration, Tid)>,
    waiters: BTreeSet<(Event, Tid)>,
    locks: locks::Preemption,
    sockets: sockets::Sockets,
    disks: Vec<disk::Disk>,
    file_times: file_times::FileTimes,
    file_server: Option<std::path::PathBuf>,
    is_file_server_hanging: bool,
    payload_time: Duration,
    slow_machine: Option<usize>,
    /// The process of the next new thread, if that is not the process of its parent.
    forks: Option<Pid>,
    turns_now: u64,
    fingerprint: u64,
}

static OS: Mutex<Option<Os>> = Mutex::new(None);

thread_local! {
    /// `None` outside the simulation and inside [`with`]: there the hooks call libc.
    static CURRENT: Cell<Option<(Tid, Pid)>> = const { Cell::new(None) };
}

fn with<T>(work: impl FnOnce(&mut Os) -> T) -> T {
    let current = CURRENT.take();
    let result = work(OS.lock().unwrap().as_mut().expect("the simulation has begun"));
    CURRENT.set(current);
    result
}

/// Makes the calling thread the first one of a simulation.
pub fn boot(seed: u64) {
    let mut os = Os {
        now: Duration::ZERO,
        dice: Dice::new(!seed),
        threads: Vec::new(),
        processes: vec![ProcessState::default()],
        ready: Vec::new(),
        timers: BTreeSet::new(),
        waiters: BTreeSet::new(),
        locks: locks::Preemption::default(),
        sockets: sockets::Sockets::default(),
        disks: Vec::new(),
        file_times: file_times::FileTimes::default(),
        file_server: None,
        is_file_server_hanging: false,
        payload_time: Duration::ZERO,
        slow_machine: None,
        forks: None,
        turns_now: 0,
        fingerprint: 0,
    };
    let tid = os.add_thread(0);
    *OS.lock().unwrap() = Some(os);
    CURRENT.set(Some((tid, 0)));
}

/// Ends the simulation: no other thread runs again. Returns a hash of which thread ran when.
pub fn halt() -> u64 {
    CURRENT.set(None);
    with(|os| os.fingerprint)
}

/// The simulated time since [`boot`].
pub fn now() -> Duration {
    with(|os| os.now)
}

/// A random number below `end`.
pub fn below(end: usize) -> usize {
    with(|os| os.dice.below(end))
}

pub fn sleep(time: Duration) {
    wait(&[], Some(now() + time));
}

/// The machine that the calling thread runs on.
pub fn machine() -> Option<usize> {
    CURRENT.get().and_then(|(_, pid)| with(|os| os.processes[pid].machine))
}

pub fn host_name(machine: usize) -> String {
    format!("n{machine:05}")
}

/// Waits for one of `events`. False if the deadline came first.
fn wait(events: &[Event], deadline: Option<Duration>) -> bool {
    switch(|os, tid| {
        os.waiters.extend(events.iter().map(|event| (*event, tid)));
        os.timers.extend(deadline.map(|deadline| (deadline, tid)));
        os.threads[tid].waits = Some((events.to_vec(), deadline));
    })
}

/// Lets other threads run at this instant.
fn give_way() {
    switch(|os, tid| os.ready.push(tid));
}

fn switch(enqueue: impl FnOnce(&mut Os, Tid)) -> bool {
    let (tid, pid) = CURRENT.get().expect("a simulated thread");
    let (own, next) = with(|os| {
        enqueue(os, tid);
        (os.threads[tid].turn, os.next_after(tid))
    });
    if !std::ptr::eq(own, next) {
        give_turn(next);
        take_turn(own);
    }
    resume(tid, pid)
}

/// The first thing that a thread does with its turn. False if its wait has timed out.
fn resume(tid: Tid, pid: Pid) -> bool {
    let (is_killed, has_timed_out) =
        with(|os| (os.processes[pid].is_killed, os.threads[tid].has_timed_out));
    if is_killed {
        end_thread(tid, pid);
        hooks::exit_thread();
    }
    !has_timed_out
}

fn end_thread(tid: Tid, pid: Pid) {
    CURRENT.set(None);
    give_turn(with(|os| {
        os.threads[tid].has_ended = true;
        os.wake(Event::Exit(tid), usize::MAX);
        os.processes[pid].threads.remove(&tid);
        if os.is_dead(pid) {
            hooks::close_all_files();
            os.close_sockets(pid);
            os.wake(Event::Death(pid), usize::MAX);
        }
        os.next_after(tid)
    }));
}

fn give_turn(turn: &AtomicU32) {
    turn.store(1, Ordering::Release);
    hooks::real_futex(turn, libc::FUTEX_WAKE, 1);
}

fn take_turn(turn: &AtomicU32) {
    while turn.swap(0, Ordering::Acquire) == 0 {
        hooks::real_futex(turn, libc::FUTEX_WAIT, 0);
    }
}

impl Os {
    fn add_thread(&mut self, pid: Pid) -> Tid {
        let tid = self.threads.len();
        self.threads.push(Thread {
            pid,
            turn: Box::leak(Box::default()),
            waits: None,
            has_timed_out: false,
            has_ended: false,
            cpu: Duration::ZERO,
        });
        self.processes[pid].threads.insert(tid);
        tid
    }

    fn is_dead(&self, pid: Pid) -> bool {
        self.processes[pid].threads.is_empty()
    }

    /// Wakes up to `most` threads that wait for `event`, and returns their number.
    fn wake(&mut self, event: Event, most: usize) -> usize {
        let waiting = self.waiters.range((event, 0)..=(event, Tid::MAX));
        let woken: Vec<Tid> = waiting.take(most).map(|(_, tid)| *tid).collect();
        woken.iter().for_each(|tid| self.end_wait(*tid, false));
        woken.len()
    }

    fn end_wait(&mut self, tid: Tid, has_timed_out: bool) {
        let Some((events, deadline)) = self.threads[tid].waits.take() else { return };
        for event in events {
            self.waiters.remove(&(event, tid));
        }
        if let Some(deadline) = deadline {
            self.timers.remove(&(deadline, tid));
        }
        self.threads[tid].has_timed_out = has_timed_out;
        self.ready.push(tid);
    }

    /// Chooses the thread that runs after the calling one, which is `last`.
    fn next_after(&mut self, last: Tid) -> &'static AtomicU32 {
        let cpu = hooks::thread_cpu();
        let thread = &mut self.threads[last];
        self.processes[thread.pid].cpu += cpu - std::mem::replace(&mut thread.cpu, cpu);
        loop {
            if self.ready.is_empty() {
                let (at, tid) = *self.timers.first().expect("deadlock: all threads wait for ever");
                if at > self.now {
                    (self.now, self.turns_now) = (at, 0);
                }
                self.end_wait(tid, true);
            }
            let tid = self.ready.swap_remove(self.dice.below(self.ready.len()));
            if let Some(frozen) = &mut self.processes[self.threads[tid].pid].frozen {
                frozen.push(tid);
                continue;
            }
            self.turns_now += 1;
            assert!(self.turns_now < TURNS_MAX, "livelock: threads run and no time passes");
            let turn = tid as u64 ^ self.now.as_nanos() as u64;
            self.fingerprint = (self.fingerprint ^ turn).wrapping_mul(0x100_0000_01b3);
            return self.threads[tid].turn;
        }
    }
}
