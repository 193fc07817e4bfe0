//! The thread that receives the agent's messages: answers, progress of saves, and events. When an agent
//! goes away, this thread finds the next one.
//!
//! # Invariants
//!
//! - The next agent learns what the trainer has before it gets any other request.
//! - The thread keeps trying until the handle is closed, another process has the rank, or the next
//!   agent has another protocol.

use std::{
    io,
    os::unix::net::UnixStream,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tierkeep_proto::trainer::{self as wire, Opened, Reply, reply::Answer, request::Call};

use super::{
    SHORT, Shared,
    connection::{AgentConnection, is_away, unexpected_answer},
};
use crate::{
    agent::protocol::{convert, receive},
    cluster::convert::FRAME_BYTES_MAX,
    each_counter,
    error::{Error, ErrorKind, Result},
    persist::save::Level,
    util::{
        events::{Counters, add},
        meter::PROGRESS_EVENT,
        notify::locked,
        thread,
    },
};

/// Pauses between two tries to find an agent. They are short at first, because an upgrade takes a
/// moment.
const PAUSES: [Duration; 3] =
    [Duration::from_millis(20), Duration::from_millis(100), Duration::from_millis(500)];

/// Starts the thread.
pub(super) fn begin(
    shared: &Arc<Shared>,
    connection: &Arc<AgentConnection>,
    stream: UnixStream,
) -> Result<()> {
    let shared = shared.clone();
    let connection = connection.clone();
    let stream = Arc::new(stream);
    connection.install(stream.clone());
    thread::spawn("tierkeep-hear", move || run(&shared, &connection, stream)).map(drop)
}

fn run(shared: &Arc<Shared>, connection: &Arc<AgentConnection>, mut stream: Arc<UnixStream>) {
    loop {
        let ended = listen(shared, connection, &stream);
        if connection.lose() {
            return;
        }
        let why = ended.err().map_or_else(String::new, |e| format!(": {e}"));
        let text = format!(
            "the agent went away{why}; training continues, and tierkeep keeps trying to reconnect"
        );
        shared.context.event_log.warn("agent_away", None, text);
        match find_next(shared, connection) {
            Some(next) => stream = next,
            None => return,
        }
        shared.context.event_log.info("agent_back", None, "the agent is back");
    }
}

/// Receives messages until the other side closes the connection.
fn listen(shared: &Shared, connection: &AgentConnection, stream: &UnixStream) -> io::Result<()> {
    while let Some((reply, fds)) = receive::<Reply>(stream, FRAME_BYTES_MAX)? {
        match reply {
            Reply { id: 0, answer: Some(Answer::Update(update)) } => {
                // Other events may be failures that repeat for ever.
                if update.events.is_empty()
                    || update.events.iter().any(|event| event.kind == PROGRESS_EVENT)
                {
                    connection.note_progress();
                    shared.context.event_log.note_progress(&*shared.context.clock);
                }
                learn(shared, update);
            }
            other => {
                if let Some(Answer::Begun(begun)) = &other.answer {
                    locked(&shared.state).begun = Some(begun.clone());
                }
                connection.receive(other, fds);
            }
        }
    }
    Ok(())
}

/// Finds the next agent. `None`: the handle is closed, or no agent will take this rank again.
fn find_next(shared: &Arc<Shared>, connection: &Arc<AgentConnection>) -> Option<Arc<UnixStream>> {
    let mut last_logged = String::new();
    for tries in 0.. {
        if connection.is_closed() {
            return None;
        }
        let back = shared.back();
        match connection.reconnect(back.clone()) {
            Ok((stream, opened)) => {
                let stream = Arc::new(stream);
                connection.install(stream.clone());
                shared.set_reported(&back.failed);
                reconnect(shared, connection, &opened, &back);
                return Some(stream);
            }
            Err(e) if matches!(e.kind(), ErrorKind::Fenced | ErrorKind::Unsupported) => {
                shared.fence(&e.chain(), true);
                connection.give_up(&e.chain());
                return None;
            }
            Err(e) => {
                let why = e.chain();
                let away = matches!(&e, Error::Io { source, .. } if is_away(source));
                if !away && why != last_logged {
                    let text = format!("the agent does not accept this rank yet: {why}");
                    shared.context.event_log.warn("agent_away", None, text);
                    last_logged = why;
                }
            }
        }
        connection.rest(PAUSES[(tries / 10).min(PAUSES.len() - 1)]);
    }
    None
}

/// Brings the next agent up to date. The agent knows `reply`, the state that the trainer sent when it
/// connected. This function publishes filled slots, returns slots that were dropped since then, and
/// sends what else has changed.
fn reconnect(
    shared: &Arc<Shared>,
    connection: &Arc<AgentConnection>,
    opened: &Opened,
    reply: &wire::Back,
) {
    // Compare now, because from here on other threads reach the agent themselves.
    let late = late(shared, reply);
    let mut state = locked(&shared.state);
    state.busy = opened.busy;
    for slot in &opened.lost {
        if let Some(lost) = state.unpublished.remove(slot) {
            let why = "the agent restarted, and the copy of this step in RAM was lost".into();
            let step = crate::ids::Step(lost.save.step());
            lost.save.fail(Level::Ram, &Error::Skipped { step, why });
        }
        state.slots.remove(slot);
    }
    let publish: Vec<wire::Publish> =
        state.unpublished.values().map(|unpublished| unpublished.publish.clone()).collect();
    let is_gone = |slot| !state.filling.contains_key(slot) && !state.unpublished.contains_key(slot);
    let abandoned: Vec<wire::Filling> =
        reply.filling.iter().filter(|filling| is_gone(&filling.slot)).copied().collect();
    drop(state);
    if publish.is_empty() && abandoned.is_empty() && late.is_empty() {
        return;
    }
    // The requests need a thread of their own, because the current thread receives the answers.
    let shared = shared.clone();
    let connection = connection.clone();
    let work = move || {
        for call in late {
            // If the agent goes away again, the next one gets this request.
            if let Ok(Some(_)) = connection.ask_until(&call, SHORT, None)
                && let Call::GiveUp(update) = call
            {
                shared.set_reported(&update.steps);
            }
        }
        for wire::Filling { slot, step } in abandoned {
            // If the agent goes away again, the next one gets this request.
            let _ = connection.ask_now(Call::Abandon(wire::Abandon { slot, step }), SHORT);
        }
        for publish in publish {
            shared.republish(&connection, publish);
        }
    };
    if let Err(e) = thread::try_spawn("tierkeep-publish", work) {
        tracing::error!("could not start a thread to register saved steps with the agent: {e}");
    }
}

/// What has changed while the agent received `reply`.
fn late(shared: &Shared, reply: &wire::Back) -> Vec<Call> {
    let now = shared.back();
    let mut late = Vec::new();
    if let Some(step) = now.stop_after.filter(|_| now.stop_after != reply.stop_after) {
        late.push(Call::StopAfter(wire::StopAfter { step }));
    }
    let steps: Vec<u64> = now.failed.into_iter().filter(|s| !reply.failed.contains(s)).collect();
    if !steps.is_empty() {
        late.push(Call::GiveUp(wire::GiveUp { steps }));
    }
    if !shared.context.config.saves() {
        let follow = now.saves.into_iter().filter(|step| !reply.saves.contains(step));
        late.extend(follow.map(|step| Call::Follow(wire::Follow { step })));
    }
    late
}

impl Shared {
    /// Publishes a slot whose agent went away before it answered.
    fn republish(&self, connection: &AgentConnection, publish: wire::Publish) {
        let slot = publish.slot;
        let step = publish.step;
        let asked = connection.ask_until(&Call::Publish(publish), super::attempt::PUBLISH, None);
        let (reply, failed) = match asked {
            Ok(None) => return, // The next agent gets this request.
            Ok(Some((Answer::Published(published), _))) => (published.save, None),
            Ok(Some(_)) => (None, Some(unexpected_answer("Publish"))),
            Err(e) => (None, Some(e)),
        };
        let mut state = locked(&self.state);
        let Some(unpublished) = state.take_unpublished(slot, step) else { return };
        if failed.is_none() {
            state.published.insert(unpublished.publish.step);
        }
        drop(state);
        if let Some(reply) = reply {
            unpublished.save.learn(reply);
        }
        if let Some(e) = failed {
            add(&self.context.event_log.counters.saves_failed, 1);
            let text = format!("step {step} was not saved: {}", e.chain());
            self.context.event_log.error("save_failed", Some(step), text);
            unpublished.save.fail(Level::Ram, &e);
        }
        self.context.notifier.notify();
    }
}

fn learn(shared: &Shared, update: wire::Update) {
    let event_log = &shared.context.event_log;
    if let Some(counts) = update.counts {
        count(&event_log.counters, &counts);
    }
    // Do this before the waiting threads wake up, because they may read the events at once.
    update.events.into_iter().for_each(|event| event_log.report(convert::event_of(event)));
    let mut state = locked(&shared.state);
    state.busy = update.busy;
    state.busy_until.take_if(|_| update.busy);
    let mut gone = Vec::new();
    for slot in &update.gone {
        if !state.slots.contains_key(slot) && shared.mapping.load(Ordering::Acquire) {
            state.gone.insert(*slot);
        } else if !state.filling.contains_key(slot) {
            gone.extend(state.slots.remove(slot));
        }
    }
    let known: Vec<_> = update
        .saves
        .into_iter()
        // The answer to the lease has reported a skip, and the step may have a second save by now.
        .filter(|reply| reply.skipped.is_empty() || !shared.context.config.saves())
        .filter_map(|reply| state.saves.get(&reply.step).map(|save| (save.clone(), reply)))
        .collect();
    drop(state);
    drop(gone); // Unmaps the slots, which takes a while.
    for (save, reply) in known {
        save.learn(reply);
    }
    if !update.fenced.is_empty() {
        shared.fence(&update.fenced, true);
    }
    shared.context.notifier.notify();
}

fn count(counters: &Counters, new: &wire::Counts) {
    macro_rules! add_all {
        ($($name:ident)*) => {
            $(add(&counters.$name, new.$name);)*
        };
    }
    each_counter!(add_all);
}
