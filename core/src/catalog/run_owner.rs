//! Who may use a run in a bucket with the credentials of an installed agent.
//!
//! The object [`OWNER`] names the run's users. The attempt records cannot decide that by themselves: a job
//! copies them into the bucket from folders that its user can write, and ranks use the bucket before their
//! attempt has a record. They are the evidence for a run that has no such object yet.
//!
//! # Invariants
//!
//! - If there is evidence of a run's users, nobody else becomes its owner.
//! - A run is never shared with the group that its user has after a login, because all users may have that.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{
    error::{Error, Result},
    tier::{Created, Tier, find_record, object::ObjectTier},
};

/// It has no checksum, so that an administrator can write it by hand.
pub(crate) const OWNER: &str = "_owner";

/// The content of [`OWNER`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) users: BTreeSet<u32>,
    /// The members of this group may use the run too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) group: Option<u32>,
}

impl Owner {
    pub(crate) fn read(bucket: &dyn Tier) -> Result<Option<Self>> {
        find_record(bucket, OWNER)?.map(|bytes| Self::parse(bucket, &bytes)).transpose()
    }

    fn parse(bucket: &dyn Tier, bytes: &[u8]) -> Result<Self> {
        serde_json::from_slice(bytes).map_err(|e| {
            Error::invalid(format!(
                "{}/{OWNER} does not name the run's users ({e}): write them as in \
                 {{\"users\":[1000]}}, or delete that object",
                bucket.address()
            ))
        })
    }

    fn bytes(&self) -> Result<Vec<u8>> {
        serde_json::to_vec(self).map_err(|e| Error::Bug(format!("{OWNER}: {e}")))
    }

    /// Changes only the group, and only while `uid` is one of the users. Returns the owner that the run has
    /// then, or `None` if another writer was faster.
    pub(crate) fn set_group(
        bucket: &ObjectTier,
        uid: u32,
        group: Option<u32>,
    ) -> Result<Option<Self>> {
        let Some(old) = find_record(bucket, OWNER)? else { return Ok(None) };
        let owner = Self::parse(bucket, &old)?;
        if !owner.users.contains(&uid) || owner.group == group {
            return Ok(Some(owner));
        }
        let owner = Self { group, ..owner };
        Ok(bucket.replace(OWNER, &old, &owner.bytes()?)?.then_some(owner))
    }

    /// Records this owner unless the run has one. Returns the owner that it has then.
    pub(crate) fn claim(self, bucket: &dyn Tier) -> Result<Self> {
        let bytes = self.bytes()?;
        while bucket.create(OWNER, &bytes)? == Created::Exists {
            if let Some(first) = Self::read(bucket)? {
                return Ok(first);
            }
        }
        Ok(self)
    }

    pub(crate) fn admits(&self, uid: u32, groups: &[u32]) -> bool {
        self.users.contains(&uid) || self.group.is_some_and(|group| groups.contains(&group))
    }
}

/// What shows who has started a run that has no [`OWNER`].
#[derive(Debug, Default)]
pub(crate) struct Evidence {
    /// The users that attempt records name.
    pub(crate) recorded: BTreeSet<u32>,
    /// Whether there are records of releases up to 0.3.0, which name no user. The rest is about those.
    pub(crate) has_unnamed: bool,
    /// The users for whom an agent has served one of these starts.
    pub(crate) served: BTreeSet<u32>,
    /// The users who own a copy of such a record in the run's folder.
    pub(crate) file_owners: BTreeSet<u32>,
}

impl Evidence {
    /// The users of the run. If nothing shows them, it belongs to `applicant`.
    pub(crate) fn users(self, applicant: u32) -> BTreeSet<u32> {
        // A user can plant a file, but cannot change what an agent remembers.
        let mut users = if self.served.is_empty() { self.file_owners } else { self.served };
        // An administrator does not get an older run by working on it.
        users.extend(self.recorded.iter().filter(|uid| **uid != 0 || !self.has_unnamed));
        if users.is_empty() { [applicant].into() } else { users }
    }
}

/// The groups that matter for the files of a job.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JobGroups {
    /// The group of the run's folder, if the folder passes it on to new files and lets it write.
    pub(crate) of_folder: Option<u32>,
    pub(crate) of_process: u32,
    /// `None` if the node does not know the user.
    pub(crate) at_login: Option<u32>,
}

/// The group with which a job shares its run: one that its umask lets read and write, and that somebody has
/// chosen, by a setgid folder or by a command such as `sg`. `groups` is called only if the umask allows that.
pub(crate) fn shared_with(umask: u32, groups: impl FnOnce() -> JobGroups) -> Option<u32> {
    let JobGroups { of_folder, of_process, at_login } = (umask & 0o060 == 0).then(groups)?;
    of_folder.or(at_login.map(|_| of_process)).filter(|group| Some(*group) != at_login)
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVERYBODY: u32 = 100;
    const TEAM: u32 = 5000;

    #[test]
    fn run_is_shared_only_with_a_chosen_group_that_the_umask_lets_write() {
        for (umask, of_folder, of_process, at_login, expected) in [
            (0o002, None, EVERYBODY, Some(EVERYBODY), None),
            (0o002, Some(EVERYBODY), EVERYBODY, Some(EVERYBODY), None),
            (0o002, None, EVERYBODY, None, None),
            (0o002, None, TEAM, Some(EVERYBODY), Some(TEAM)),
            (0o007, Some(TEAM), EVERYBODY, Some(EVERYBODY), Some(TEAM)),
            (0o002, Some(TEAM), EVERYBODY, None, Some(TEAM)),
            (0o022, Some(TEAM), TEAM, Some(EVERYBODY), None),
            (0o077, Some(TEAM), TEAM, Some(EVERYBODY), None),
        ] {
            let groups = JobGroups { of_folder, of_process, at_login };
            assert_eq!(shared_with(umask, || groups), expected, "{umask:o}, {groups:?}");
        }
    }

    #[test]
    fn run_without_an_owner_goes_to_the_users_that_the_best_evidence_shows() {
        let set = |users: &[u32]| BTreeSet::from_iter(users.iter().copied());
        let users = |recorded, has_unnamed, served, file_owners| {
            let recorded = set(recorded);
            let served = set(served);
            let file_owners = set(file_owners);
            Vec::from_iter(Evidence { recorded, has_unnamed, served, file_owners }.users(9))
        };
        assert_eq!(users(&[], true, &[], &[]), [9]);
        assert_eq!(users(&[], true, &[1, 2], &[9]), [1, 2]);
        assert_eq!(users(&[2], true, &[], &[1]), [1, 2]);
        assert_eq!(users(&[0], false, &[], &[]), [0]);
        assert_eq!(users(&[0], true, &[], &[]), [9]);
    }
}
