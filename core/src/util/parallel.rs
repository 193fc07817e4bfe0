//! Calls a function for each item of a list, for several items at a time. The threads end with the call.
//!
//! Calls that mostly wait (for a bucket or another node) can use many threads; calls that compute should
//! use as many as there are cores. The threads access files as the same user as the calling thread. If
//! the system refuses to start more threads, those that run do all the work.

use std::sync::{
    Mutex,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use crate::{
    error::{Error, Result},
    util::{notify::locked, thread},
};

/// Calls `task` for each item of `all`, for up to `most` at a time. Returns the results in the order of
/// the items.
pub(crate) fn parallel_map<T: Sync, R: Send>(
    most: usize,
    all: &[T],
    task: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let done = run_parallel(most, all, &AtomicBool::new(false), &task);
    done.into_iter().flatten().collect()
}

/// As [`parallel_map`], but starts no other item after one has failed.
///
/// # Errors
/// The first error in the order of the items, among those that occurred.
pub(crate) fn try_parallel_map<T: Sync, R: Send>(
    most: usize,
    all: &[T],
    task: impl Fn(&T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    let failed = AtomicBool::new(false);
    let run_one = |one: &T| {
        let result = task(one);
        failed.fetch_or(result.is_err(), Ordering::Relaxed);
        result
    };
    let done = run_parallel(most, all, &failed, &run_one);
    let done = done.into_iter().flatten().collect::<Result<Vec<R>>>()?;
    if done.len() == all.len() {
        Ok(done)
    } else {
        Err(Error::Bug("a parallel operation returned fewer results than it had tasks".into()))
    }
}

/// The result of each item, or `None` if `over` was set before it began.
fn run_parallel<T: Sync, R: Send>(
    most: usize,
    all: &[T],
    over: &AtomicBool,
    task: &(dyn Fn(&T) -> R + Sync),
) -> Vec<Option<R>> {
    let next = AtomicUsize::new(0);
    let done = Mutex::new(all.iter().map(|_| None).collect::<Vec<_>>());
    let work = || {
        while !over.load(Ordering::Relaxed) {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(one) = all.get(index) else { return };
            let result = task(one);
            locked(&done)[index] = Some(result);
        }
    };
    thread::share("tierkeep-ask", most.min(all.len()), &work);
    std::mem::take(&mut *locked(&done))
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn parallel_map_runs_each_item_once_and_returns_results_in_order() {
        // Four calls wait for each other: one after the other, they would never end.
        let meeting = Barrier::new(4);
        let all: Vec<u32> = (0..40).collect();
        let doubled = parallel_map(4, &all, |one| {
            meeting.wait();
            2 * one
        });
        assert_eq!(doubled, (0..40).map(|one| 2 * one).collect::<Vec<u32>>());
        assert!(parallel_map(4, &[] as &[u32], |one| *one).is_empty());
        assert_eq!(parallel_map(1, &[7], |one| *one), [7]);
    }

    #[test]
    fn parallel_map_starts_no_item_after_a_failure() {
        let all: Vec<usize> = (0..100).collect();
        let begun = AtomicUsize::new(0);
        let failed = try_parallel_map(1, &all, |one| {
            begun.fetch_add(1, Ordering::Relaxed);
            if *one < 3 { Ok(*one) } else { Err(Error::invalid(format!("{one} fails"))) }
        });
        assert_eq!(failed.unwrap_err().to_string(), "3 fails");
        assert_eq!(begun.into_inner(), 4);
        assert_eq!(try_parallel_map(3, &all, |one| Ok(*one)).unwrap(), all);
    }
}
