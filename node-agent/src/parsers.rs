//! Lets the fuzzers (`fuzz/`) reach parsers that are private. Each function takes any bytes.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use crate::{
    cluster::{
        packet::{Key, Unpacking},
        swim::{Agent, Swim, mark},
    },
    mesh::headers::{Answer, Request},
    service::settings::{self, Settings},
};

/// The bytes are the head of a request for a chunk, or of its answer.
pub fn http_head(bytes: &[u8]) {
    drop((Request::parse(bytes), Answer::parse(bytes)));
}

/// The bytes come from an agent that has the cluster's key: as datagrams, and as a complete message.
pub fn gossip(bytes: &[u8]) {
    let key = Key::new(b"key");
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    let mut unpacking = Unpacking::new(key.clone());
    for datagram in bytes.split(|byte| *byte == 0xff) {
        drop(unpacking.take(address, &key.signed(datagram.to_vec())));
    }
    let agent = Agent { name: "own".into(), life: 1, address, keys: BTreeMap::new() };
    let mut swim = Swim::new("cluster", agent, 0);
    drop(swim.receive(address, &[&mark("cluster"), bytes].concat(), Duration::ZERO));
    swim.tick(Duration::from_secs(10));
    drop(swim.packets());
}

/// The bytes are `agent.toml`.
pub fn settings(bytes: &[u8]) {
    let Ok(mut given) = settings::parse(&String::from_utf8_lossy(bytes), "agent.toml", "a fuzzer")
    else {
        return;
    };
    // With these keys, the agent opens files that other keys name.
    given.retain(|(key, _)| !["gossip", "identity"].contains(key));
    drop(Settings::of(&given));
}
