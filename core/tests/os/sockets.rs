//! Which thread to wake when a Unix socket changes. The kernel carries the bytes and the descriptors.
//!
//! Each end of a connection has a number, and the other end's number differs in the lowest bit.

use std::{
    collections::{BTreeMap, VecDeque},
    ffi::{CStr, CString, c_int},
};

use super::{Event, Os, Pid, hooks::pid, with};

#[derive(Clone, Copy)]
struct End {
    /// `None` for a pidfd.
    number: Option<usize>,
    peer: Pid,
}

#[derive(Default)]
pub(super) struct Sockets {
    open: BTreeMap<(Pid, c_int), End>,
    listeners: BTreeMap<CString, (usize, Pid)>,
    /// The connections that each listener has not accepted yet.
    backlogs: BTreeMap<usize, VecDeque<End>>,
    count: usize,
}

impl Sockets {
    fn add(&mut self, at: (Pid, c_int), peer: Pid) -> usize {
        self.count += 2;
        self.open.insert(at, End { number: Some(self.count), peer });
        self.count
    }
}

fn end(fd: c_int) -> End {
    let pid = pid();
    with(|os| os.sockets.open[&(pid, fd)])
}

fn number(fd: c_int) -> usize {
    end(fd).number.expect("a socket")
}

pub(super) fn listens(fd: c_int, path: &CStr) {
    let pid = pid();
    with(|os| {
        let number = os.sockets.add((pid, fd), pid);
        os.sockets.listeners.insert(path.into(), (number, pid));
    });
}

pub(super) fn connected(fd: c_int, path: &CStr) {
    let pid = pid();
    with(|os| {
        let (listener, server) = os.sockets.listeners[path];
        let number = Some(os.sockets.add((pid, fd), server) ^ 1);
        os.sockets.backlogs.entry(listener).or_default().push_back(End { number, peer: pid });
        os.wake(Event::Readable(listener), usize::MAX);
    });
}

pub(super) fn accepted(listener: c_int, fd: c_int) {
    let pid = pid();
    let listener = number(listener);
    with(|os| {
        let end = os.sockets.backlogs.get_mut(&listener).and_then(VecDeque::pop_front);
        os.sockets.open.insert((pid, fd), end.expect("a connection"));
    });
}

/// `fd` is a pidfd of `peer`.
pub(super) fn watches(fd: c_int, peer: Pid) {
    let pid = pid();
    with(|os| os.sockets.open.insert((pid, fd), End { number: None, peer }));
}

pub(super) fn peer(fd: c_int) -> Pid {
    end(fd).peer
}

pub(super) fn readable(fd: c_int) -> Event {
    let end = end(fd);
    end.number.map_or(Event::Death(end.peer), Event::Readable)
}

pub(super) fn writable(fd: c_int) -> Event {
    Event::Writable(number(fd))
}

pub(super) fn transferred(fd: c_int, has_sent: bool) {
    let other = number(fd) ^ 1;
    let event = if has_sent { Event::Readable(other) } else { Event::Writable(other) };
    with(|os| os.wake(event, usize::MAX));
}

pub(super) fn hung_up(fd: c_int) {
    let end = end(fd);
    with(|os| os.hang_up(end));
}

pub(super) fn closed(fd: c_int) {
    let pid = pid();
    with(|os| os.sockets.open.remove(&(pid, fd)).map(|end| os.hang_up(end)));
}

impl Os {
    fn hang_up(&mut self, end: End) {
        let Some(number) = end.number else { return };
        for side in [number, number ^ 1] {
            self.wake(Event::Readable(side), usize::MAX);
            self.wake(Event::Writable(side), usize::MAX);
        }
        for waiting in self.sockets.backlogs.remove(&number).unwrap_or_default() {
            self.hang_up(waiting);
        }
    }

    pub(super) fn close_sockets(&mut self, pid: Pid) {
        let own = self.sockets.open.extract_if((pid, 0)..(pid + 1, 0), |_, _| true);
        own.collect::<Vec<_>>().into_iter().for_each(|(_, end)| self.hang_up(end));
    }
}
