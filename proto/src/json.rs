//! Converts the fields of the status that have another type in JSON. Times become seconds.

use std::time::Duration;

use serde::{Serialize, Serializer};

pub(crate) fn tier<S: Serializer>(on_disk: &bool, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(if *on_disk { "disk" } else { "ram" })
}

pub(crate) fn path<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&String::from_utf8_lossy(bytes))
}

pub(crate) fn millis<S: Serializer>(time: &Option<u64>, to: S) -> Result<S::Ok, S::Error> {
    time.map(|ms| Duration::from_millis(ms).as_secs_f64()).serialize(to)
}

pub(crate) fn nanos<S: Serializer>(time: &u64, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_f64(Duration::from_nanos(*time).as_secs_f64())
}
