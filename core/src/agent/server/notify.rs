//! Sends a trainer what it needs without a request: the progress of its saves, events, and slots that
//! are gone.

use std::{sync::Arc, time::Duration};

use tierkeep_proto::trainer::reply::Answer;

use super::{connection::Connection, news::LastSent, rank::HostedRank};
use crate::{
    error::Result,
    util::{notify::locked, thread},
};

/// How often to check for changes: with a save under way, because its bytes grow without a
/// notification, and without one.
const BUSY: Duration = Duration::from_millis(100);
const IDLE: Duration = Duration::from_secs(1);

/// Starts the thread that sends these messages through this connection.
pub(super) fn begin(connection: &Arc<Connection>, hosted: &Arc<HostedRank>) -> Result<()> {
    *locked(&connection.last_sent) = LastSent::default();
    let connection = connection.clone();
    let hosted = hosted.clone();
    thread::spawn("tierkeep-tell", move || send_news(&connection, &hosted)).map(drop)
}

fn send_news(connection: &Connection, hosted: &HostedRank) {
    let notifier = &hosted.session.storage.notifier;
    while !connection.is_over() {
        let seen = notifier.seen();
        let Some(is_busy) = send_now(connection, hosted) else { return };
        notifier.wait(seen, if is_busy { BUSY } else { IDLE });
    }
}

/// Sends what has changed since the last message. Returns whether a save is under way, or `None` if the
/// trainer has left.
pub(super) fn send_now(connection: &Connection, hosted: &HostedRank) -> Option<bool> {
    let mut reported = locked(&connection.last_sent);
    reported.follow_attempt(hosted); // First, so that the progress is not of an older attempt.
    let progress = hosted.progress();
    // A trainer that is closing must not learn that the agent has made its last step due for disk.
    hosted.trainer()?;
    if let Some(news) = reported.news(hosted, &progress) {
        connection.answer(0, Answer::Update(news), &[]).then_some(())?;
    }
    hosted.mark_reported(&progress);
    Some(reported.busy)
}
