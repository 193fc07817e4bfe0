//! Simulated processes: starting them, calling into them, and what can happen to them.
//!
//! A process keeps its state to itself, because the files in that state are open only there. Others send it
//! closures, and each runs on a thread of the process.

use std::{
    collections::VecDeque,
    sync::{Arc, Condvar, Mutex},
    time::Duration,
};

use super::{Event, Pid, ProcessState, sleep, wait, with};

type Call<S> = Box<dyn FnOnce(&S) + Send>;

struct Inbox<S> {
    /// The calls that wait, and the number of idle threads.
    queue: Mutex<(VecDeque<Call<S>>, usize)>,
    filled: Condvar,
}

/// A process with the state `S`.
pub struct Process<S> {
    pub pid: Pid,
    inbox: Arc<Inbox<S>>,
}

impl<S> Clone for Process<S> {
    fn clone(&self) -> Self {
        Self { pid: self.pid, inbox: self.inbox.clone() }
    }
}

impl<S: Send + Sync + 'static> Process<S> {
    /// Starts a process on a machine. `main` makes its state.
    pub fn spawn(machine: usize, main: impl FnOnce() -> S + Send + 'static) -> Self {
        let inbox = Arc::new(Inbox { queue: Mutex::default(), filled: Condvar::new() });
        let pid = with(|os| {
            let skew = os.processes[0].skew;
            os.processes.push(ProcessState { machine: Some(machine), skew, ..Default::default() });
            *os.forks.insert(os.processes.len() - 1)
        });
        let own = inbox.clone();
        std::thread::spawn(move || serve(&own, &Arc::new(main())));
        Self { pid, inbox }
    }

    /// Starts `work` in the process.
    pub fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&S) -> T + Send + 'static,
    ) -> Pending<T> {
        let result = Arc::new(Mutex::new(None));
        let pending = Pending { pid: self.pid, result: result.clone() };
        self.inbox.queue.lock().unwrap().0.push_back(Box::new(move |state| {
            let value = work(state);
            *result.lock().unwrap() = Some(value);
            with(|os| os.wake(Event::Address(Arc::as_ptr(&result).addr()), 1));
        }));
        self.inbox.filled.notify_one();
        pending
    }
}

/// Runs calls. One thread is always idle, so no call waits for another.
fn serve<S: Send + Sync + 'static>(inbox: &Arc<Inbox<S>>, state: &Arc<S>) {
    loop {
        let mut queue = inbox.queue.lock().unwrap();
        if queue.1 >= 2 {
            return;
        }
        queue.1 += 1;
        queue = inbox.filled.wait_while(queue, |queue| queue.0.is_empty()).unwrap();
        queue.1 -= 1;
        let call = queue.0.pop_front().unwrap();
        let idle = queue.1;
        drop(queue);
        if idle == 0 {
            let inbox = inbox.clone();
            let state = state.clone();
            std::thread::spawn(move || serve(&inbox, &state));
        }
        call(state);
    }
}

/// A call that has begun.
pub struct Pending<T> {
    pid: Pid,
    result: Arc<Mutex<Option<T>>>,
}

impl<T> Pending<T> {
    /// Takes the result. `None` if the process dies or the deadline passes first.
    pub fn until(&self, deadline: Duration) -> Option<T> {
        let events = [Event::Address(Arc::as_ptr(&self.result).addr()), Event::Death(self.pid)];
        loop {
            let result = self.result.lock().unwrap().take();
            if result.is_some() || is_dead(self.pid) || !wait(&events, Some(deadline)) {
                return result;
            }
        }
    }
}

pub fn is_dead(pid: Pid) -> bool {
    with(|os| os.is_dead(pid))
}

/// The live processes of a machine.
pub fn on(machine: usize) -> Vec<Pid> {
    with(|os| {
        let is_there = |pid: &Pid| os.processes[*pid].machine == Some(machine) && !os.is_dead(*pid);
        (0..os.processes.len()).filter(is_there).collect()
    })
}

/// Returns when all other threads wait, so that none holds a lock that processes share.
fn settle() {
    loop {
        let left = with(|os| os.locks.paused_until.saturating_sub(os.now));
        sleep(left + Duration::from_nanos(1));
        if with(|os| os.locks.paused_until < os.now) {
            return;
        }
    }
}

/// SIGKILL for all of them at the same instant.
pub fn kill(pids: &[Pid]) {
    settle();
    thaw(pids);
    with(|os| {
        for pid in pids {
            os.processes[*pid].is_killed = true;
            for tid in os.processes[*pid].threads.clone() {
                os.end_wait(tid, false);
            }
        }
    });
    settle();
}

/// SIGSTOP.
pub fn freeze(pids: &[Pid]) {
    settle();
    with(|os| pids.iter().for_each(|pid| _ = os.processes[*pid].frozen.get_or_insert_default()));
}

/// SIGCONT.
pub fn thaw(pids: &[Pid]) {
    for pid in pids {
        with(|os| os.ready.extend(os.processes[*pid].frozen.take().unwrap_or_default()));
    }
}

/// Sets their wall clocks so many seconds ahead. New processes get the clock of process 0.
pub fn skew(pids: &[Pid], seconds: i64) {
    with(|os| pids.iter().for_each(|pid| os.processes[*pid].skew = seconds));
}

/// The real CPU time that a process has used.
pub fn cpu(pid: Pid) -> Duration {
    with(|os| os.processes[pid].cpu)
}
