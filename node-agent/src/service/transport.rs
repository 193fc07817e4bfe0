//! The settings for connections between agents: certificates or plain text, the number of connections, and a
//! rate limit. `settings` owns where a value was given, and which one is in force.

use std::{net::IpAddr, ops::RangeInclusive, sync::Arc};

use bytesize::ByteSize;

use tierkeep::util::{
    clock::{Clock, SystemClock},
    parse,
};

use super::given::{SettingValue, wrong};
use crate::{
    exit::{Failure, USAGE},
    mesh::{self, Tls, TlsFiles},
};

/// The name in all agents' certificates, unless `tls_name` gives another.
const DEFAULT_NAME: &str = "tierkeep";

/// More connections do not make one transfer faster.
const OF_A_TRANSFER_MAX: usize = 64;

/// Fewer would not do for a small cluster, and no agent has file descriptors for more.
const CONNECTIONS: RangeInclusive<usize> = 64..=1_000_000;

/// The settings of an agent that gossips. `last` returns the value in force for a key.
pub(super) fn settings<'a>(
    last: &impl Fn(&str) -> Option<&'a SettingValue>,
) -> Result<mesh::Settings, Failure> {
    Ok(mesh::Settings {
        tls: tls(last)?.map(Arc::new),
        connections: match last("peer_connections") {
            None => 4,
            Some(given) => {
                let number = given.text.parse().ok();
                number.filter(|n| (1..=OF_A_TRANSFER_MAX).contains(n)).ok_or_else(|| {
                    let why = format!("must be a number from 1 to {OF_A_TRANSFER_MAX}");
                    wrong("peer_connections", given, &why, "as in 4")
                })?
            }
        },
        rate: match last("peer_rate") {
            None => None,
            // A rate of 0 could also mean that nothing is sent.
            Some(given) if parse::is_off(&given.text) && given.text.trim() != "0" => None,
            Some(given) => {
                let size = given.text.parse::<ByteSize>().ok().map(|size| size.as_u64());
                Some(size.filter(|size| *size > 0).ok_or_else(|| {
                    let why = "must be a number of bytes per second";
                    wrong("peer_rate", given, why, "as in 1GiB, or off")
                })?)
            }
        },
    })
}

/// The addresses of the interfaces for chunks. They have to fit into a gossip packet.
pub(super) fn peer_addresses(given: Option<&SettingValue>) -> Result<Vec<IpAddr>, Failure> {
    let Some(given) = given else { return Ok(Vec::new()) };
    let words = parse::list(&given.text).into_iter();
    let all: Option<Vec<_>> =
        words.map(|word| word.parse().ok().filter(|ip: &IpAddr| !ip.is_unspecified())).collect();
    all.filter(|all| all.len() <= 16).ok_or_else(|| {
        let why = "must be a list of up to 16 IP addresses of this host";
        wrong("peer_addresses", given, why, "as in 10.1.0.17,10.2.0.17")
    })
}

/// How many connections of other agents are served at a time.
pub(super) fn connections_max<'a>(
    last: &impl Fn(&str) -> Option<&'a SettingValue>,
) -> Result<usize, Failure> {
    let Some(given) = last("connections_max") else { return Ok(mesh::CONNECTIONS_MAX) };
    let number = given.text.parse().ok().filter(|number| CONNECTIONS.contains(number));
    number.ok_or_else(|| {
        let why = format!("must be a number from {} to {}", CONNECTIONS.start(), CONNECTIONS.end());
        wrong(
            "connections_max",
            given,
            &why,
            "as in 16384: two for each node, and more during a transfer",
        )
    })
}

fn tls<'a>(last: &impl Fn(&str) -> Option<&'a SettingValue>) -> Result<Option<Tls>, Failure> {
    let insecure = match last("insecure") {
        None => None,
        Some(given) => match parse::boolean(&given.text) {
            Some(is_on) => is_on.then_some(given),
            None => return Err(wrong("insecure", given, "must be true or false", "")),
        },
    };
    let files: Vec<_> = ["tls_cert", "tls_key", "tls_ca"].map(|key| (key, last(key))).into();
    let given = files.iter().find_map(|(key, given)| given.map(|given| (*key, given)));
    match (insecure, given) {
        (Some(insecure), Some((key, _))) => {
            let why = format!("{key} is set too");
            return Err(wrong("insecure", insecure, &why, "remove one of the two"));
        }
        (Some(_), None) => return Ok(None),
        (None, None) => {
            return Err(Failure::own(
                USAGE,
                "tls_cert: agents need certificates to reach each other",
                "set tls_cert, tls_key and tls_ca, or insecure = true for plain text",
            ));
        }
        (None, Some(_)) => {}
    }
    let file = |key: &str| {
        let given = last(key).map(|given| parse::path(&given.text)).transpose()?;
        given.ok_or_else(|| {
            let why = format!("{key}: TLS needs three files");
            Failure::own(USAGE, why, "set tls_cert, its key tls_key, and the CA certificate tls_ca")
        })
    };
    let files = TlsFiles {
        cert: file("tls_cert")?,
        key: file("tls_key")?,
        ca: file("tls_ca")?,
        name: last("tls_name").map_or_else(|| DEFAULT_NAME.into(), |given| given.text.clone()),
    };
    let hint = "give files in PEM; the certificate must be for the name in tls_name";
    let tls =
        Tls::load(files).map_err(|why| Failure::own(USAGE, format!("tls_cert: {why}"), hint))?;
    // Not an error, because the agent still serves its own node and reloads a renewed certificate.
    if let Some(at) = tls.expiry().filter(|at| *at < SystemClock.unix_ms()) {
        crate::exit::print_line(&format!(
            "warning: tls_cert expired on {} UTC, so other agents refuse this one: renew it",
            crate::text::time(at)
        ));
    }
    Ok(Some(tls))
}

/// The values that `--check-config` prints, by key.
pub(super) fn words(
    settings: &mesh::Settings,
    connections_max: usize,
) -> Vec<(&'static str, String)> {
    let rate = settings.rate.map_or_else(|| "off".into(), |rate| format!("{rate} bytes a second"));
    let mut values = vec![
        ("insecure", settings.tls.is_none().to_string()),
        ("peer_rate", rate),
        ("peer_connections", settings.connections.to_string()),
        ("connections_max", connections_max.to_string()),
    ];
    if let Some(files) = settings.tls.as_deref().map(Tls::files) {
        let paths = [("tls_cert", &files.cert), ("tls_key", &files.key), ("tls_ca", &files.ca)];
        values.extend(paths.map(|(key, path)| (key, path.display().to_string())));
        values.push(("tls_name", files.name.clone()));
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(list: &[(&str, &str)]) -> Result<mesh::Settings, String> {
        let given: Vec<_> = list.iter().map(|(key, text)| (*key, SettingValue::of(text))).collect();
        let last = |key: &str| given.iter().rev().find(|(k, _)| *k == key).map(|(_, given)| given);
        settings(&last).map_err(|failure| match failure {
            Failure::Own { why, .. } => why,
            other => panic!("{other:?}"),
        })
    }

    #[test]
    fn connection_limit_is_configurable_and_defaults_to_thousands() {
        let max = |text: Option<&str>| {
            let given = text.map(SettingValue::of);
            connections_max(&|_| given.as_ref()).map_err(|failure| format!("{failure:?}"))
        };
        assert_eq!((max(None), max(Some("2000"))), (Ok(16_384), Ok(2_000)));
        assert!(max(Some("many")).unwrap_err().contains("a number from 64 to 1000000"));
        assert!(max(Some("1")).is_err());
    }

    #[test]
    fn unencrypted_transport_must_be_requested_explicitly() {
        let plain = with(&[("insecure", "true"), ("peer_rate", "1GiB"), ("peer_connections", "2")]);
        let plain = plain.unwrap();
        assert!(plain.tls.is_none());
        assert_eq!((plain.rate, plain.connections), (Some(1 << 30), 2));
        let refused = |list: &[(&str, &str)]| with(list).unwrap_err();
        assert!(refused(&[]).contains("agents need certificates"));
        assert!(refused(&[("insecure", "false")]).contains("agents need certificates"));
        assert!(refused(&[("insecure", "maybe")]).contains("must be true or false"));
        assert!(refused(&[("insecure", "true"), ("tls_ca", "/x")]).contains("tls_ca is set too"));
        assert!(refused(&[("tls_cert", "/x")]).contains("tls_key: TLS needs three files"));
        let all = [("tls_cert", "/x.pem"), ("tls_key", "/y.pem"), ("tls_ca", "/z.pem")];
        assert!(refused(&all).contains("/x.pem"), "{}", refused(&all));
        assert!(refused(&[("insecure", "true"), ("peer_rate", "0")]).contains("bytes per second"));
        assert!(refused(&[("insecure", "true"), ("peer_connections", "0")]).contains("1 to 64"));
    }
}
