//! A bucket in memory, with latency, refusals and outages. It stands for a store and for `tier/object`, so
//! a failed call here is a request that has failed after all its retries.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use tierkeep::{
    Error, Result,
    ids::AttemptRef,
    testing::bucket_receipt,
    tier::{Created, Entry, Payload, Receipt, Source, Tier, TierKind, object},
    util::buffer::AlignedBuf,
};

use crate::os;

pub const ROOT: &str = "sim://bucket";

/// How long a request is retried during an outage.
pub const RETRIED_FOR: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, Default)]
pub struct Health {
    /// No request is answered before this time.
    pub down_until: Duration,
    /// Of a hundred requests, so many fail. Half of those have had their effect.
    pub refusals: usize,
}

/// Requests that the store answers with 403.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Denial {
    Read,
    Create,
    /// Creating and deleting.
    Change,
}

type Objects = BTreeMap<String, Vec<u8>>;

#[derive(Debug)]
pub struct Bucket {
    url: String,
    /// The average time of a request.
    latency: Duration,
    /// The further time of an upload.
    payload_time: Mutex<Duration>,
    health: Mutex<Health>,
    objects: Mutex<Objects>,
    denied: Mutex<BTreeMap<Denial, Option<String>>>,
}

/// The bucket of this seed, if it has one.
pub static CURRENT: OnceLock<Arc<Bucket>> = OnceLock::new();

impl Bucket {
    /// Creates the bucket of a run. All processes reach it by its address.
    pub fn create(run: &str, latency: Duration) -> Arc<Self> {
        let bucket = Arc::new(Self {
            url: format!("{ROOT}/{run}"),
            latency,
            payload_time: Mutex::default(),
            health: Mutex::default(),
            objects: Mutex::default(),
            denied: Mutex::default(),
        });
        object::SIMULATED.set(bucket.clone()).unwrap();
        CURRENT.get_or_init(|| bucket.clone());
        bucket
    }

    pub fn set_payload_time(&self, time: Duration) {
        *self.payload_time.lock().unwrap() = time;
    }

    pub fn set_health(&self, health: Health) {
        *self.health.lock().unwrap() = health;
    }

    pub fn end_faults(&self) {
        self.set_health(Health::default());
        self.denied.lock().unwrap().clear();
    }

    /// Denies these requests for the objects whose names begin or end with `part`, and for no others.
    pub fn deny(&self, denial: Denial, part: Option<String>) {
        self.denied.lock().unwrap().insert(denial, part);
    }

    fn check(&self, denial: Denial, name: &str) -> Result<()> {
        match self.denied.lock().unwrap().get(&denial) {
            Some(Some(part)) if name.starts_with(part) || name.ends_with(part) => {
                let source = io::ErrorKind::PermissionDenied.into();
                Err(Error::Io { what: format!("access {}/{name}", self.url), source })
            }
            _ => Ok(()),
        }
    }

    /// Whether another start has the number of this one here.
    pub fn has_rival_of(&self, attempt: &AttemptRef) -> bool {
        let objects = self.objects.lock().unwrap();
        let record = objects.get(&format!("attempts/{:08}.json", attempt.number));
        record.is_some_and(|it| !String::from_utf8_lossy(it).contains(&attempt.id.to_string()))
    }

    fn request<T>(&self, name: &str, work: impl FnOnce(&mut Objects) -> T) -> Result<T> {
        let failure = |why| Error::Io {
            what: format!("access {}/{name}", self.url),
            source: io::Error::other(why),
        };
        let travel = || os::sleep(self.latency * os::below(100) as u32 / 100);
        let Health { down_until, refusals } = *self.health.lock().unwrap();
        if os::now() < down_until {
            os::sleep(RETRIED_FOR.min(down_until - os::now()));
            if os::now() < down_until {
                return Err(failure("connection refused"));
            }
        }
        travel();
        let fails = os::below(100) < refusals;
        let result = (!fails || os::below(2) == 0).then(|| work(&mut self.objects.lock().unwrap()));
        travel();
        result.filter(|_| !fails).ok_or_else(|| failure("the store answered 503 SlowDown"))
    }

    fn not_found(&self, name: &str) -> Error {
        Error::NotFound { what: format!("{}/{name}", self.url) }
    }
}

impl Tier for Bucket {
    fn kind(&self) -> TierKind {
        TierKind::Object
    }

    fn address(&self) -> String {
        self.url.clone()
    }

    fn put(&self, name: &str, payload: &dyn Payload) -> Result<Receipt> {
        assert!(payload.len() <= payload.block_bytes(), "uploads in parts are not simulated");
        let time = *self.payload_time.lock().unwrap();
        if !time.is_zero() {
            os::sleep(time);
        }
        let len = payload.len() as usize;
        let mut scratch = AlignedBuf::new(0);
        let bytes = &payload.block(0, len, &mut scratch)?[..len];
        if self.request(name, |all| all.entry(name.into()).or_insert(bytes.into()) == bytes)? {
            Ok(bucket_receipt(name))
        } else {
            Err(Error::Invalid { why: format!("{}/{name} already exists", self.url) })
        }
    }

    fn create(&self, name: &str, bytes: &[u8]) -> Result<Created> {
        self.check(Denial::Create, name).and(self.check(Denial::Change, name))?;
        self.request(name, |all| {
            if all.contains_key(name) {
                return Created::Exists;
            }
            all.insert(name.into(), bytes.into());
            Created::New
        })
    }

    fn open(&self, name: &str) -> Result<Box<dyn Source>> {
        let bytes = self.request(name, |all| all.get(name).cloned())?;
        let bytes = bytes.ok_or_else(|| self.not_found(name))?;
        self.check(Denial::Read, name)?;
        Ok(Box::new(Object(bytes)))
    }

    fn list(&self, dir: &str) -> Result<Vec<Entry>> {
        let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };
        let entry = |rest: &str| match rest.split_once('/') {
            Some((name, _)) => Entry { name: name.into(), is_dir: true },
            None => Entry { name: rest.into(), is_dir: false },
        };
        self.request(dir, |all| {
            let below =
                all.range(prefix.clone()..).map_while(|(name, _)| name.strip_prefix(&prefix));
            BTreeSet::from_iter(below.map(entry)).into_iter().collect()
        })
    }

    fn confirm(&self, _dir: &str) -> Result<()> {
        Ok(())
    }

    fn delete(&self, name: &str) -> Result<()> {
        self.check(Denial::Change, name)?;
        self.request(name, |all| drop(all.remove(name)))
    }

    fn repair(&self, name: &str, _offset: u64, _bytes: &[u8]) -> Result<()> {
        panic!("{name} is repaired, although nothing damages the bucket")
    }

    fn retire(&self, name: &str) -> Result<()> {
        self.delete(name)
    }
}

struct Object(Vec<u8>);

impl Source for Object {
    fn len(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        let rest = self.0.get(offset as usize..).unwrap_or_default();
        let len = rest.len().min(into.len());
        into[..len].copy_from_slice(&rest[..len]);
        Ok(())
    }
}
