//! Whether agents could reach each other from here: whether the port is free, and which agents answer.
//!
//! Only TCP is tried, because one end alone cannot see whether UDP packets arrive.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind::ConnectionRefused},
    net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket},
    time::Duration,
};

use super::{Finding, Level};

const TOPIC: &str = "network";

/// Time limit for an answer. An agent on the same network needs less.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// How many agents are tried. In a large cluster, these are enough to judge by.
const TRIED_MAX: usize = 16;

/// Whether an agent could listen at `address`.
pub(super) fn port(address: SocketAddr) -> Finding {
    let tried = TcpListener::bind(address)
        .map_err(|e| ("tcp", e))
        .and_then(|_| UdpSocket::bind(address).map_err(|e| ("udp", e)));
    match tried {
        Ok(_) => Finding::new(Level::Ok, TOPIC, format!("{address} is free, for tcp and udp")),
        Err((what, e)) => {
            let text = format!("an agent cannot listen at {address}/{what}: {e}");
            let fix = "stop the process that listens there, or give `gossip` another port, the \
                       same on all nodes";
            Finding::new(Level::Error, TOPIC, text).fix(fix)
        }
    }
}

/// Whether the agents answer that `seeds` stand for. `for_agent`: an agent is about to start here.
pub(super) fn seeds(seeds: &[String], for_agent: bool) -> Vec<Finding> {
    let mut all = Vec::new();
    let mut addresses: BTreeSet<SocketAddr> = BTreeSet::new();
    for seed in seeds {
        match seed.to_socket_addrs() {
            Ok(found) => addresses.extend(found),
            Err(e) => {
                let text = format!("could not resolve {seed}: {e}");
                let fix = "check the name, unless this is the first agent of its cluster";
                all.push(Finding::new(Level::Note, TOPIC, text).fix(fix));
            }
        }
    }
    if addresses.is_empty() {
        return all;
    }
    let tried: Vec<SocketAddr> = addresses.into_iter().take(TRIED_MAX).collect();
    let reach = |address: &SocketAddr| TcpStream::connect_timeout(address, ANSWER_WITHIN).err();
    let silent: Vec<(SocketAddr, io::Error)> = std::thread::scope(|scope| {
        let asked: Vec<_> = tried.iter().map(|at| scope.spawn(move || (*at, reach(at)))).collect();
        let answers = asked.into_iter().filter_map(|one| one.join().ok());
        answers.filter_map(|(at, error)| Some((at, error?))).collect()
    });
    let text = format!("agents that answer: {} of {}", tried.len() - silent.len(), tried.len());
    let Some((at, why)) = silent.first() else {
        all.push(Finding::new(Level::Ok, TOPIC, text));
        return all;
    };
    // The seeds include this agent, and at an installation all others start at the same time.
    if for_agent && silent.iter().all(|(_, error)| error.kind() == ConnectionRefused) {
        let text = format!("{text}; the rest do not listen yet, which includes this agent");
        all.push(Finding::new(Level::Note, TOPIC, text));
        return all;
    }
    let (level, text) = if silent.len() < tried.len() {
        (Level::Note, format!("{text}: {at} does not ({why})"))
    } else {
        (Level::Warning, format!("{text}: {at} does not ({why})"))
    };
    let fix = "allow TCP and UDP at that port between the agents (NetworkPolicy, firewall, \
               security group); an agent that is starting or down does not answer either";
    all.push(Finding::new(level, TOPIC, text).fix(fix));
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doctor_reports_a_port_in_use_and_counts_reachable_agents() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = taken.local_addr().unwrap();
        let found = port(at);
        assert_eq!(found.level, Level::Error);
        assert!(found.found.contains("/tcp: "), "{found:?}");
        let [answers] = &seeds(&[at.to_string()], false)[..] else { panic!() };
        assert_eq!(
            (answers.level, answers.found.as_str()),
            (Level::Ok, "agents that answer: 1 of 1")
        );
        drop(taken);
        assert_eq!(port(at).level, Level::Ok);
        let [silent] = &seeds(&[at.to_string()], false)[..] else { panic!() };
        assert_eq!(silent.level, Level::Warning);
        assert!(silent.found.starts_with("agents that answer: 0 of 1: 127.0.0.1:"), "{silent:?}");
        let [starting] = &seeds(&[at.to_string()], true)[..] else { panic!() };
        assert_eq!((starting.level, &starting.fix), (Level::Note, &None));
        let [nobody] = &seeds(&["no.such.name.invalid:9178".into()], false)[..] else { panic!() };
        assert_eq!(nobody.level, Level::Note);
    }
}
