//! `tierkeep top`: shows the state of this node's agent live, with rates.

use std::{
    io::{self, IsTerminal, Write},
    time::Duration,
};

use tierkeep_proto::control::{Counters, Rank, StatusReply};

use super::{
    connect::ControlConnection,
    status::{has_bucket, headline, notes, numbers, others, steps, tiers, who},
};
use crate::{
    cli::Top,
    exit::{Failure, OK, print_line},
    status_json, text,
};

pub(super) fn run(args: &Top, json: bool, out: &mut dyn Write) -> Result<i32, Failure> {
    let mut agent = ControlConnection::new(args.node.agent.as_deref())?;
    let mut stops = agent.stops()?;
    let terminal = io::stdout().is_terminal() && !json;
    let mut before: Option<StatusReply> = None;
    let mut after = Duration::ZERO;
    while let Some(look) = agent.next_status(after, &mut stops) {
        match &look {
            Ok((now, health)) if json => {
                let data = status_json::status(agent.socket(), now);
                serde_json::to_writer(&mut *out, &status_json::with_health(data, health))
                    .map_err(io::Error::from)?;
                writeln!(out)?;
            }
            Ok((now, health)) => {
                let mut text = Vec::new();
                snapshot(
                    &mut text,
                    now,
                    &super::health::summary(health),
                    before.as_ref(),
                    terminal.then(|| size().1),
                )?;
                frame(out, &text, terminal)?;
            }
            // The agent may come back, for instance after an upgrade.
            Err(failure) if terminal => frame(out, away(failure).as_bytes(), true)?,
            Err(failure) => print_line(&away(failure)),
        }
        out.flush()?;
        before = look.ok().map(|(status, _)| status);
        after = args.interval;
    }
    Ok(OK)
}

fn away(failure: &Failure) -> String {
    format!("warning: {}; still trying", failure.why())
}

/// Prints one update. `columns` is the width of the terminal, if there is one. Notes then stand above the
/// table, because the terminal would cut its last column, and with it the reason for a problem.
fn snapshot(
    out: &mut dyn Write,
    now: &StatusReply,
    health: &[String],
    before: Option<&StatusReply>,
    columns: Option<usize>,
) -> Result<(), Failure> {
    let rates: Vec<Option<Rates>> = now.ranks.iter().map(|r| rates(r, now, before)).collect();
    let known: Vec<Rates> = rates.iter().flatten().copied().collect();
    let sum =
        |of: fn(&Rates) -> f64| per_second((!known.is_empty()).then(|| known.iter().map(of).sum()));
    let bucket = has_bucket(now);
    write!(
        out,
        "{}; to RAM {}, to disk {}",
        headline(now),
        sum(|rates| rates.ram),
        sum(|rates| rates.disk)
    )?;
    let to_bucket = || format!(", to the bucket {}", sum(|rates| rates.bucket));
    writeln!(out, "{}", if bucket { to_bucket() } else { String::new() })?;
    if let Some(peers) = &now.peers {
        writeln!(out, "{}; to other nodes {}", others(peers), sum(|rates| rates.peers))?;
    }
    for line in health {
        write!(out, "{}", wrapped(line, columns.unwrap_or(usize::MAX)))?;
    }
    if now.ranks.is_empty() {
        return Ok(());
    }
    if let Some(columns) = columns {
        for rank in now.ranks.iter().filter(|rank| !notes(rank).is_empty()) {
            let [run, number, _] = who(rank);
            let text = format!("{run}, rank {number}: {}", notes(rank).join("; "));
            write!(out, "{}", wrapped(&text, columns))?;
        }
    }
    writeln!(out)?;
    let head = ["RUN", "RANK", "TRAINER"].into_iter().chain(tiers(bucket));
    let head = head.chain(["TO RAM", "TO DISK", "TO PEERS"]).chain(bucket.then_some("TO BUCKET"));
    let mut rows = vec![head.chain(["NOTES"]).map(String::from).collect::<Vec<_>>()];
    rows.extend(now.ranks.iter().zip(rates).map(|(rank, rates)| {
        let mut row = who(rank).to_vec();
        row.extend(steps(rank, bucket));
        let of: [fn(Rates) -> f64; 4] = [|r| r.ram, |r| r.disk, |r| r.peers, |r| r.bucket];
        let shown = if bucket { &of[..] } else { &of[..3] };
        row.extend(shown.iter().map(|of| per_second(rates.map(of))));
        row.push(notes(rank).join("; "));
        row
    }));
    let numbers = numbers(rows[0].len());
    if columns.is_some() {
        rows.iter_mut().for_each(|row| drop(row.pop()));
    }
    Ok(text::table(out, "", &rows, &numbers)?)
}

/// Breaks a text into lines of at most `columns` characters. A line that begins with a new word is indented.
fn wrapped(text: &str, columns: usize) -> String {
    const INDENT: &str = "    ";
    let mut lines = String::new();
    let mut room = columns;
    for word in text.split_inclusive(' ') {
        let length = word.trim_end().chars().count();
        if length > room && room < columns {
            lines.push('\n');
            lines.push_str(INDENT);
            room = columns.saturating_sub(INDENT.len());
        }
        for letter in word.chars() {
            if room == 0 && letter != ' ' {
                lines.push('\n');
                room = columns;
            }
            if room > 0 {
                lines.push(letter);
                room -= 1;
            }
        }
    }
    lines.push('\n');
    lines
}

/// Rows and columns of the terminal. Some terminals do not report their size; they count as 24 by 80.
fn size() -> (usize, usize) {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok();
    let size = size.map(|s| (usize::from(s.ws_row), usize::from(s.ws_col)));
    size.filter(|s| s.0 > 1 && s.1 > 0).unwrap_or((24, 80))
}

/// Bytes a second since the previous update.
#[derive(Clone, Copy)]
struct Rates {
    ram: f64,
    disk: f64,
    peers: f64,
    bucket: f64,
}

/// `None` if the previous update did not have the rank, or if the agent has restarted its counters since.
#[allow(clippy::cast_precision_loss)] // One decimal is shown.
fn rates(rank: &Rank, now: &StatusReply, before: Option<&StatusReply>) -> Option<Rates> {
    let before = before?;
    let place = |r: &Rank| (r.rank, r.destination.clone());
    let old = before.ranks.iter().find(|r| place(r) == place(rank))?;
    // Use the agent's clock, so that a slow answer does not matter. After a restart the agent's clock begins
    // at 0 again.
    let seconds = now.uptime_ms.checked_sub(before.uptime_ms).filter(|ms| *ms > 0)? as f64 / 1e3;
    let new = rank.counters.unwrap_or_default();
    let old = old.counters.unwrap_or_default();
    let rate =
        |of: fn(&Counters) -> u64| of(&new).checked_sub(of(&old)).map(|n| n as f64 / seconds);
    Some(Rates {
        ram: rate(|c| c.captured_bytes)?,
        disk: rate(|c| c.disk_bytes)?,
        peers: rate(|c| c.peer_bytes)?,
        bucket: rate(|c| c.object_bytes)?,
    })
}

/// `412.0 MiB/s`
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)] // Never negative, and whole bytes suffice.
fn per_second(rate: Option<f64>) -> String {
    rate.map_or_else(|| "-".into(), |rate| format!("{}/s", text::bytes(rate as u64)))
}

/// Prints an update. On a terminal it replaces the previous one, and is cut to fit, so that nothing scrolls.
fn frame(out: &mut dyn Write, text: &[u8], terminal: bool) -> io::Result<()> {
    if !terminal {
        out.write_all(text)?;
        return writeln!(out);
    }
    let (rows, columns) = size();
    out.write_all(b"\x1b[H")?;
    let text = String::from_utf8_lossy(text);
    for (at, line) in text.lines().take(rows - 1).enumerate() {
        let line: String = line.chars().take(columns).collect();
        // Erase what a longer line has left there.
        write!(out, "{}{line}\x1b[K", if at > 0 { "\r\n" } else { "" })?;
    }
    write!(out, "\r\n\x1b[J")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(uptime_ms: u64, captured_bytes: u64, disk_bytes: u64) -> StatusReply {
        let counters = Some(Counters { captured_bytes, disk_bytes, ..Default::default() });
        let rank = Rank { destination: b"/ckpt/run".into(), world: 1, counters, ..Rank::default() };
        StatusReply { version: "0.1.0".into(), uptime_ms, ranks: vec![rank], ..Default::default() }
    }

    fn text(now: &StatusReply, before: Option<&StatusReply>) -> String {
        let mut out = Vec::new();
        snapshot(&mut out, now, &[], before, None).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn top_computes_rates_from_two_samples_using_the_agent_clock() {
        let first = seen(1000, 1 << 20, 0);
        assert!(text(&first, None).contains("; to RAM -, to disk -\n"), "{}", text(&first, None));
        let second = seen(1500, 3 << 20, 512 << 10);
        let shown = text(&second, Some(&first));
        assert!(shown.contains("; to RAM 4.0 MiB/s, to disk 1.0 MiB/s\n"), "{shown}");
        let row = shown.lines().last().unwrap();
        let cells: Vec<&str> = row.split_whitespace().collect();
        let rates = ["4.0", "MiB/s", "1.0", "MiB/s", "0", "B/s"];
        assert_eq!(cells, [&["/ckpt/run", "0/1", "gone", "-", "-", "-"][..], &rates].concat());
    }

    #[test]
    fn top_shows_bucket_columns_only_if_a_rank_has_a_bucket() {
        let mut now = seen(1000, 0, 0);
        assert!(!text(&now, None).contains("BUCKET"));
        let mut before = now.clone();
        now.ranks.push(Rank { bucket: Some("s3://b/run".into()), rank: 1, ..now.ranks[0].clone() });
        now.ranks[1].object_step = Some(7);
        before.ranks = now.ranks.clone();
        now.uptime_ms = 2000;
        let counters = now.ranks[1].counters.as_mut().unwrap();
        (counters.object_bytes, counters.object_passed_over, counters.object_failed) =
            (1 << 20, 3, 1);
        let shown = text(&now, Some(&before));
        assert!(shown.contains("to disk 0 B/s, to the bucket 1.0 MiB/s\n"), "{shown}");
        let rows: Vec<Vec<&str>> = shown.lines().map(|l| l.split("  ").collect()).collect();
        let cells = |row: &[&str]| {
            let cells = row.iter().map(|cell| cell.trim()).filter(|cell| !cell.is_empty());
            cells.map(String::from).collect::<Vec<_>>()
        };
        let [head, without, with] = &rows[2..] else { panic!("{shown}") };
        assert_eq!(
            cells(head)[6..],
            ["IN BUCKET", "TO RAM", "TO DISK", "TO PEERS", "TO BUCKET", "NOTES"]
        );
        assert_eq!(cells(without)[6..], ["-", "0 B/s", "0 B/s", "0 B/s", "0 B/s"]);
        let notes = "3 steps skipped for the bucket; 1 step failed for the bucket";
        assert_eq!(cells(with)[6..], ["7", "0 B/s", "0 B/s", "0 B/s", "1.0 MiB/s", notes]);
    }

    #[test]
    fn top_shows_the_full_error_on_a_narrow_terminal() {
        let mut now = seen(1000, 0, 0);
        let why = "could not write step 1000, rank 0 to the disk tier: No space left on device";
        now.ranks[0].trouble = Some(why.into());
        let mut out = Vec::new();
        snapshot(&mut out, &now, &[], None, Some(40)).unwrap();
        let shown = String::from_utf8(out).unwrap();
        let (above, table) = shown.split_once("\n\n").unwrap();
        let (_, reason) = above.split_once('\n').unwrap();
        assert!(reason.lines().all(|line| line.chars().count() <= 40), "{reason}");
        let words: Vec<&str> = reason.split_whitespace().collect();
        assert_eq!(words.join(" "), format!("/ckpt/run, rank 0/1: nothing goes to disk: {why}"));
        assert!(!table.contains("NOTES") && !table.contains("No space"), "{table}");
        assert_eq!(wrapped(&"x".repeat(25), 10), "xxxxxxxxxx\nxxxxxxxxxx\nxxxxx\n");
    }

    #[test]
    fn top_resets_rates_when_a_rank_gets_a_new_process() {
        // The agent was restarted, or has taken the rank again.
        for old in [seen(9000, 0, 0), seen(500, 2, 0)] {
            assert!(text(&seen(1000, 1, 0), Some(&old)).contains("to RAM -"));
        }
    }

    #[test]
    fn top_output_fits_the_terminal() {
        let mut out = Vec::new();
        frame(&mut out, "x".repeat(100_000).as_bytes(), true).unwrap();
        let longest = out.iter().filter(|b| **b == b'x').count();
        assert!(longest < 100_000 && out.starts_with(b"\x1b[H") && out.ends_with(b"\x1b[J"));
        let mut out = Vec::new();
        frame(&mut out, b"plain\n", false).unwrap();
        assert_eq!(out, b"plain\n\n");
    }
}
