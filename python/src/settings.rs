//! Converts the settings of Python to the core's `Config`, and the settings in force to a dict.
//!
//! This module opens no run and takes no lock, because a `Checkpointer` shows its settings before it owns
//! its rank.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    time::Duration,
};

use pyo3::{exceptions::PyTypeError, prelude::*, types::PyDict};
use tierkeep::{
    agent::client::reader::Access,
    agent::client::{Agent, agent_of},
    checkpointer::Checkpointer,
    config::{Config, best::Mode, bucket::Bucket},
    ids::Id,
    state::replicated::Rule,
    tier::object::address::Options,
    util::parse::absolute_path,
};

use crate::{
    errors::{Raise, invalid},
    reader::Reader,
    wait,
};

/// Reads and checks the settings for a rank of the run at `destination`. Also returns the agent that they
/// ask for.
pub(crate) fn configured(
    destination: &Path,
    settings: &Bound<'_, PyDict>,
) -> PyResult<(Config, Option<OsString>)> {
    let py = settings.py();
    let mut config = Config::new(destination).raise(py)?;
    config.is_folder_chosen = true;
    config.allow_extra_slots();
    let agent = configure(&mut config, settings)?;
    config.check().raise(py)?;
    Ok((config, agent))
}

/// The settings that a rank would have, as a dict. The agent in it is the one that runs now.
#[pyfunction]
pub(crate) fn settings_for<'py>(
    py: Python<'py>,
    destination: PathBuf,
    settings: &Bound<'py, PyDict>,
) -> PyResult<Bound<'py, PyDict>> {
    let (mut config, requested_agent) = configured(&destination, settings)?;
    if config.destination.is_file() {
        let file = config.destination.display();
        return Err(invalid(
            py,
            format!("{file} is a file: the run must be a directory, such as ckpt/gpt"),
        ));
    }
    let asked = config.clone();
    if let Agent::At { socket, .. } =
        wait::apart(py, move || agent_of(&asked, requested_agent.as_deref()))?
    {
        config.agent = Some(socket);
    }
    let found = in_force(py, &config.in_force(None), &config.ram_dir())?;
    // This reports errors in a bucket's address or options now and not at the first save.
    wait::apart(py, {
        let config = config.clone();
        move || Checkpointer::look_in_chosen_folder(&config).map(drop)
    })?;
    found.set_item("attempt_id", config.attempt_id.or(config.start).map(|id| id.to_string()))?;
    Ok(found)
}

/// A reader for the tiers of a rank with these settings, without owning the rank. `None` if only the
/// agent may read them.
#[pyfunction]
pub(crate) fn reader_for(
    py: Python<'_>,
    destination: PathBuf,
    settings: &Bound<'_, PyDict>,
) -> PyResult<Option<Reader>> {
    let (config, requested_agent) = configured(&destination, settings)?;
    let look = move || {
        let has_agent = matches!(agent_of(&config, requested_agent.as_deref())?, Agent::At { .. });
        let access = Access::of(&config, requested_agent);
        // An agent that identifies processes by tokens owns the files, and has the bucket's credentials.
        let is_readable = !(has_agent && config.token_file.is_some())
            || (config.bucket.is_none() && access.is_served());
        let open = || {
            Checkpointer::look_in_chosen_folder(&config)
                .map(|local| access.attach(local, &config.destination))
        };
        is_readable.then(open).transpose()
    };
    Ok(wait::apart(py, look)?.map(Reader::new))
}

/// The settings in force ([`Config::in_force`]), with the names that people use.
pub(crate) fn in_force<'py>(
    py: Python<'py>,
    config: &Config,
    ram_dir: &Path,
) -> PyResult<Bound<'py, PyDict>> {
    let settings = PyDict::new(py);
    settings.set_item("destination", config.destination.as_os_str())?;
    settings.set_item("rank", config.rank)?;
    settings.set_item("world_size", config.world)?;
    settings.set_item("savers", &config.savers)?;
    let rules = config.replicated.iter().map(|rule| (&rule.pattern, &rule.ranks));
    settings.set_item("replicated", rules.collect::<Vec<_>>())?;
    settings.set_item("ram_dir", ram_dir.as_os_str())?;
    settings.set_item("ram_bytes_max", config.ram_bytes_max)?;
    settings.set_item("slots", config.slots)?;
    settings.set_item("disk_every", config.disk_every)?;
    settings.set_item("keep_last", config.keep_last)?;
    settings.set_item("keep_every", config.keep_every)?;
    settings.set_item("keep_best", config.keep_best)?;
    settings.set_item("is_best_default", config.is_best_default)?;
    settings.set_item("metric", &config.metric)?;
    settings.set_item("mode", config.mode.map(Mode::name))?;
    settings.set_item("replicas", config.replicas)?;
    settings.set_item("redundancy", config.redundancy.to_string())?;
    settings.set_item("disk_replicas", config.disk_replicas)?;
    settings.set_item("job", config.job.given.as_ref().or(config.job.derived.as_ref()))?;
    if let Some(bucket) = &config.bucket {
        settings.set_item("object", &bucket.url)?;
        settings.set_item("object_every", bucket.every)?;
        settings.set_item("object_keep_last", bucket.keep_last)?;
        settings.set_item("object_keep_every", bucket.keep_every.filter(|steps| *steps > 0))?;
        settings.set_item("object_keep_hours", bucket.keep_hours)?;
        settings.set_item("object_bytes_per_second_max", bucket.bytes_per_second_max)?;
    }
    settings.set_item("threads", config.threads)?;
    settings.set_item("agent", config.agent.as_ref().map(|socket| socket.as_os_str()))?;
    Ok(settings)
}

/// Applies the settings from Python. They replace those from the environment and the defaults. Returns
/// the agent that they ask for.
fn configure(config: &mut Config, settings: &Bound<'_, PyDict>) -> PyResult<Option<OsString>> {
    let py = settings.py();
    let mut agent = None;
    let mut bucket = ForBucket::default();
    let mut set = |name: &str, value: &Bound<'_, PyAny>| -> PyResult<()> {
        let seconds = || wait::seconds(py, name, value.extract()?);
        match name {
            "rank" => config.rank = value.extract()?,
            "world_size" => config.world = value.extract()?,
            "is_one_node" => config.is_one_node = value.extract()?,
            "savers" => config.savers = value.extract()?,
            "replicated" => {
                let rules: Vec<(String, Vec<u32>)> = value.extract()?;
                let rule = |(pattern, ranks)| Rule { pattern, ranks };
                config.replicated = rules.into_iter().map(rule).collect();
            }
            "attempt_id" | "start_id" => {
                let text: String = value.extract()?;
                let id = Id::parse(&text).ok_or_else(|| {
                    invalid(py, format!("{name}: must be 32 hex digits, as from uuid.uuid4().hex"))
                })?;
                match name {
                    "attempt_id" => config.attempt_id = Some(id),
                    _ => config.start = Some(id),
                }
            }
            "agent" => agent = Some(value.extract::<PathBuf>()?.into_os_string()),
            "ram_dir" => config.ram_root = absolute_path(value.extract::<PathBuf>()?).raise(py)?,
            "ram_bytes_max" => config.ram_bytes_max = Some(value.extract()?),
            "slots" => {
                config.slots = value.extract()?;
                config.allows_extra_slots = false;
            }
            "disk_every" => config.disk_every = value.extract()?,
            "keep_last" => config.keep_last = Some(value.extract()?),
            "default_keep_last" => config.default_keep_last = Some(value.extract()?),
            "is_best_default" => config.is_best_default = value.extract()?,
            "keep_every" => config.keep_every = Some(value.extract()?),
            "keep_best" => config.keep_best = Some(value.extract()?),
            "metric" => config.metric = Some(value.extract()?),
            "mode" => config.mode = Some(value.extract::<String>()?.parse().raise(py)?),
            "threads" => config.threads = Some(value.extract()?),
            "lock_wait_s" => config.limit_lock_wait(seconds()?),
            "attempt_wait_s" => config.attempt_wait = seconds()?,
            "slot_wait_s" => config.limit_slot_wait(seconds()?),
            "numa_node" => config.numa_node = config.numa_node.or(Some(value.extract()?)),
            "disk_wait_s" => config.disk_wait = seconds()?,
            "replicas" => config.replicas = Some(value.extract()?),
            "redundancy" => config.redundancy = value.extract::<String>()?.parse().raise(py)?,
            "disk_replicas" => config.disk_replicas = Some(value.extract()?),
            "job" => config.job.given = Some(value.extract()?),
            "derived_job" => config.job.derived = Some(value.extract()?),
            "never_skips" => config.never_skips = value.extract()?,
            "peer_wait_s" => config.peer_wait = seconds()?,
            "object" => bucket.url = Some(value.extract()?),
            "storage_options" => bucket.options = value.extract()?,
            "object_every" => bucket.every = Some(value.extract()?),
            "object_keep_last" => bucket.keep_last = Some(value.extract()?),
            "object_keep_every" => bucket.keep_every = Some(value.extract()?),
            "object_bytes_per_second_max" => bucket.bytes_per_second_max = Some(value.extract()?),
            "object_compress" => bucket.compress = Some(value.extract()?),
            "object_every_minutes" => bucket.every_minutes = Some(value.extract()?),
            "object_keep_hours" => bucket.keep_hours = Some(value.extract()?),
            "object_grace_s" => bucket.grace = Some(seconds()?),
            "object_wait_s" => bucket.wait = Some(seconds()?),
            _ => return Err(invalid(py, format!("unknown setting {name}"))),
        }
        Ok(())
    };
    for (name, value) in settings {
        let name: String = name.extract()?;
        if !value.is_none() {
            set(&name, &value).map_err(|e| named(py, &name, &value, e))?;
        }
    }
    config.bucket = bucket.over(config).raise(py)?;
    Ok(agent)
}

/// A wrong type is an error of Python's that does not say which argument has it. The options of a bucket may
/// have secrets, so their values are left out.
fn named(py: Python<'_>, name: &str, value: &Bound<'_, PyAny>, e: PyErr) -> PyErr {
    if !e.is_instance_of::<PyTypeError>(py) {
        return e;
    }
    let value = match name {
        "storage_options" => String::new(),
        _ => value.repr().map_or_else(|_| String::new(), |text| format!(" = {text}")),
    };
    PyTypeError::new_err(format!("{name}{value}: {}", e.value(py)))
}

/// The settings of the bucket from Python. The others come from the environment.
#[derive(Default)]
struct ForBucket {
    url: Option<String>,
    options: Options,
    every: Option<u64>,
    keep_last: Option<usize>,
    keep_every: Option<u64>,
    bytes_per_second_max: Option<u64>,
    compress: Option<bool>,
    every_minutes: Option<u64>,
    keep_hours: Option<u64>,
    grace: Option<Duration>,
    wait: Option<Duration>,
}

impl ForBucket {
    fn over(self, config: &Config) -> tierkeep::Result<Option<Bucket>> {
        let Some(url) = self.url else { return Ok(None) };
        let given = match &config.bucket {
            Some(without_disk) => without_disk.clone(),
            None => Bucket::new(&url, config.disk_every)?,
        };
        Ok(Some(Bucket {
            options: self.options,
            every: self.every.unwrap_or(given.every),
            keep_last: self.keep_last.or(given.keep_last),
            keep_every: self.keep_every.or(given.keep_every),
            bytes_per_second_max: self.bytes_per_second_max.or(given.bytes_per_second_max),
            compress: self.compress.unwrap_or(given.compress),
            every_minutes: self.every_minutes.or(given.every_minutes),
            keep_hours: self.keep_hours.or(given.keep_hours),
            grace: self.grace.unwrap_or(given.grace),
            wait: self.wait.unwrap_or(given.wait),
            ..given
        }))
    }
}
