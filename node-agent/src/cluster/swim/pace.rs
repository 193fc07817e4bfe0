//! How fast agents probe each other, for each size of a cluster.
//!
//! In a small cluster, an agent is reported as lost after it has been silent for 1.3 s: 0.4 s for the probe,
//! 0.2 s as a suspect, and 0.7 s for the checks. The wait for the first probe and the spread of the news add
//! 0.1 to 0.5 s. In a large cluster, news needs longer and costs more, so it takes 10 to 40 s.

use std::{
    num::{NonZeroU8, NonZeroU32, NonZeroUsize},
    time::Duration,
};

use foca::{Config, PeriodicParams};

/// The most agents in a small cluster.
pub(in crate::cluster) const SMALL_MAX: usize = 256;

/// The pause between the checks of a member that foca has declared dead.
pub(super) const CHECK_PAUSE: Duration = Duration::from_millis(175);

/// A dead agent is forgotten after this time; if it comes back later, it counts as a new one. Parts of a
/// cluster that were separated for longer find each other by their seeds.
const FORGET: Duration = Duration::from_secs(15 * 60);

/// The longest packet of foca. Almost all are much shorter.
const PACKET_BYTES_MAX: NonZeroUsize = NonZeroUsize::new(8 << 10).unwrap();

/// How often an agent of a large cluster passes on one piece of news. Hardly an agent misses it then, and
/// those that do learn it by comparing. More would cost much when thousands of agents start at once.
pub(super) const NEWS_SENT: NonZeroU8 = NonZeroU8::new(8).unwrap();

/// The times that foca's settings lack, or that a running foca refuses to change.
pub(super) struct Pace {
    /// From the start of a probe that was answered to the start of the next one.
    pub(super) period: Duration,
    /// How long a probe may take before other agents are asked to probe the same member. At most `period`.
    pub(super) direct: Duration,
    /// How long a probe may take in all. A busy link or node therefore slows probes down, and fails none.
    pub(super) timeout: Duration,
    /// How many checks a member must leave unanswered before it is reported as lost. All agents check the
    /// same member at once, which thousands must not do.
    pub(super) checks: u8,
    /// The pause between checks whether a lost member is back.
    pub(super) recheck: Duration,
}

impl Pace {
    pub(super) fn of(size: usize) -> Self {
        let ms = Duration::from_millis;
        if size <= SMALL_MAX {
            Self { period: ms(60), direct: ms(60), timeout: ms(400), checks: 4, recheck: ms(500) }
        } else {
            let period = ms(1000);
            Self { period, direct: ms(400), timeout: period, checks: 0, recheck: ms(10_000) }
        }
    }
}

pub(super) fn config(size: usize) -> Config {
    let count = u32::try_from(size).ok().and_then(NonZeroU32::new).unwrap_or(NonZeroU32::MIN);
    let mut config = Config {
        max_transmissions: NEWS_SENT,
        max_packet_size: PACKET_BYTES_MAX,
        remove_down_after: Some(FORGET),
        periodic_announce: None,                 // Comparisons do this.
        periodic_announce_to_down_members: None, // Checks do this, also when no member is left.
        ..Config::new_lan(count)
    };
    if size <= SMALL_MAX {
        // An agent that missed the news of a death would learn it only seconds later.
        config.max_transmissions = NEWS_SENT.saturating_add(8);
        config.suspect_to_down_after = Duration::from_millis(200);
        let frequency = Duration::from_millis(50);
        config.periodic_gossip =
            config.periodic_gossip.map(|it| PeriodicParams { frequency, ..it });
    }
    config
}
