//! Short requests of one node to another travel together.
//!
//! The ranks of a node make the same requests at about the same time. The first one waits a moment for the
//! others, and sends for all. While its message is on its way, later requests wait, and then go in one.
//!
//! # Invariants
//!
//! - A request waits for at most one message, and for its [`BatchWait`], before it is sent.
//! - Each request gets its own answer. If a message fails, all its requests fail.

use std::{
    mem,
    sync::{Arc, Condvar, Mutex, PoisonError},
    time::Duration,
};

use tierkeep_proto::peer::{Batch, Request, reply::Answer, request::Ask};

use super::{Peers, answer_of, unexpected_answer};
use crate::{
    error::{Error, Result},
    util::notify::locked,
};

/// Whom a request waits for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchWait {
    /// How many requests about this topic will come in all. The last of them waits for nobody.
    pub(crate) count: usize,
    pub(crate) within: Duration,
}

impl BatchWait {
    pub(crate) const NONE: Self = Self { count: 0, within: Duration::ZERO };
}

/// The requests about one topic for one agent.
#[derive(Debug, Default)]
pub(super) struct Batcher {
    queue: Mutex<Queue>,
    answered: Condvar,
    complete: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    is_sending: bool,
    /// How many requests have come so far.
    count: usize,
    waiting: Vec<QueuedRequest>,
}

#[derive(Debug)]
struct QueuedRequest {
    ask: Ask,
    /// Filled by the thread that sends the batch.
    answer: Arc<Mutex<Option<Result<Answer>>>>,
}

impl Batcher {
    /// Sends `ask` with `send`, together with the requests that wait. `send` returns an answer for each.
    pub(super) fn ask(
        &self,
        ask: Ask,
        company: BatchWait,
        send: impl FnOnce(Vec<Ask>) -> Vec<Result<Answer>>,
    ) -> Result<Answer> {
        let answer = Arc::new(Mutex::new(None));
        let mut queue = locked(&self.queue);
        queue.waiting.push(QueuedRequest { ask, answer: answer.clone() });
        queue.count += 1;
        if queue.count >= company.count {
            self.complete.notify_one();
        }
        while queue.is_sending {
            queue = self.answered.wait(queue).unwrap_or_else(PoisonError::into_inner);
            if let Some(reply) = locked(&answer).take() {
                return reply;
            }
        }
        queue.is_sending = true;
        let waited = self
            .complete
            .wait_timeout_while(queue, company.within, |queue| queue.count < company.count);
        queue = waited.unwrap_or_else(PoisonError::into_inner).0;
        let batch = mem::take(&mut queue.waiting);
        drop(queue);
        let sending = InFlightGuard(self);
        let (asks, answers): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|waiting| (waiting.ask, waiting.answer)).unzip();
        for (answer, reply) in answers.into_iter().zip(send(asks)) {
            *locked(&answer) = Some(reply);
        }
        drop(sending);
        let lost = || Err(Error::Bug("a batch of requests returned too few replies".into()));
        locked(&answer).take().unwrap_or_else(lost)
    }
}

/// A message that is on its way. Dropped when it is answered, or when its thread panics.
struct InFlightGuard<'a>(&'a Batcher);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        locked(&self.0.queue).is_sending = false;
        self.0.answered.notify_all();
    }
}

impl Peers {
    /// Same as [`ask`](Self::ask), for a short request that the other agent answers at once.
    /// Requests with the same `topic` travel together.
    pub(crate) fn ask_batched(
        &self,
        node: &str,
        topic: String,
        company: BatchWait,
        ask: Ask,
    ) -> Result<Answer> {
        self.cluster
            .batcher(&self.location, node, topic)
            .ask(ask, company, |asks| self.ask_all(node, asks))
    }

    fn ask_all(&self, node: &str, asks: Vec<Ask>) -> Vec<Result<Answer>> {
        if let [ask] = &asks[..] {
            return vec![self.ask(node, ask.clone())];
        }
        let count = asks.len();
        let request = |ask| Request { ask: Some(ask), ..Request::default() };
        let requests = asks.into_iter().map(request).collect();
        let error = match self.ask(node, Ask::Batch(Batch { requests })) {
            Ok(Answer::Replies(all)) if all.replies.len() == count => {
                return all.replies.into_iter().map(|reply| answer_of(node, reply)).collect();
            }
            Ok(_) => unexpected_answer(node),
            Err(e) => e,
        };
        (0..count).map(|_| Err(error.shared())).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use tierkeep_proto::peer::{Decide, Decided};

    use super::*;

    fn decide(name: &str) -> Ask {
        Ask::Decide(Decide { name: name.into(), ..Decide::default() })
    }

    /// Answers each request with its own name.
    fn echo(asks: &[Ask]) -> Vec<Result<Answer>> {
        let name = |ask: &Ask| match ask {
            Ask::Decide(decide) => Some(decide.name.clone()),
            _ => None,
        };
        asks.iter().map(|ask| Ok(Answer::Decided(Decided { text: name(ask) }))).collect()
    }

    #[test]
    fn requests_are_batched_while_another_is_in_flight() {
        let batcher = Batcher::default();
        let sizes = Mutex::new(Vec::new());
        let begun = Barrier::new(2);
        let may_end = Barrier::new(2);
        let note = |asks: Vec<Ask>| {
            locked(&sizes).push(asks.len());
            echo(&asks)
        };
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let slow = |asks: Vec<Ask>| {
                    begun.wait();
                    may_end.wait();
                    note(asks)
                };
                batcher.ask(decide("first"), BatchWait::NONE, slow).expect("an answer")
            });
            begun.wait();
            for index in 0..7 {
                let batcher = &batcher;
                let note = &note;
                scope.spawn(move || {
                    let name = format!("rank {index}");
                    let answer =
                        batcher.ask(decide(&name), BatchWait::NONE, note).expect("an answer");
                    assert_eq!(answer, Answer::Decided(Decided { text: Some(name) }));
                });
            }
            while locked(&batcher.queue).waiting.len() < 7 {
                std::thread::yield_now();
            }
            may_end.wait();
        });
        assert_eq!(*locked(&sizes), [1, 7]);
    }

    #[test]
    fn panicking_thread_does_not_block_other_requests() {
        let batcher = Batcher::default();
        let panics = std::panic::AssertUnwindSafe(|| {
            batcher.ask(decide("x"), BatchWait::NONE, |_| panic!("a test of a panic"))
        });
        assert!(std::panic::catch_unwind(panics).is_err());
        assert!(batcher.ask(decide("y"), BatchWait::NONE, |asks| echo(&asks)).is_ok());
    }
}
