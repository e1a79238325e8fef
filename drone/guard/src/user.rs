//! The user that a backend runs as, if not the drone's.

use nix::fcntl::AtFlags;
use nix::sys::stat::fstat;
use nix::unistd::{Gid, Group, Uid, User, fchownat, getgrouplist, setgid, setgroups, setuid};
use std::ffi::CString;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    uid: Uid,
    gid: Gid,
    groups: Vec<Gid>,
}

impl Credentials {
    /// Looks up `USER` or `USER:GROUP`, names or numbers.
    pub fn find(text: &str) -> io::Result<Self> {
        let unknown =
            |what: &str| io::Error::other(format!("user {text}: there is no such {what} on this machine"));
        let (user, group) = text.split_once(':').map_or((text, None), |(user, group)| (user, Some(group)));
        let known = match user.parse() {
            Ok(uid) => User::from_uid(Uid::from_raw(uid))?,
            Err(_) => User::from_name(user)?,
        };
        let uid = match &known {
            Some(known) => known.uid,
            // A numeric id needs no entry in the user database.
            None => Uid::from_raw(user.parse().map_err(|_| unknown("user"))?),
        };
        let gid = match (group, &known) {
            (Some(group), _) => match group.parse() {
                Ok(gid) => Gid::from_raw(gid),
                Err(_) => Group::from_name(group)?.ok_or_else(|| unknown("group"))?.gid,
            },
            (None, Some(known)) => known.gid,
            (None, None) => Gid::from_raw(uid.as_raw()),
        };
        let groups = match known.and_then(|known| CString::new(known.name).ok()) {
            Some(name) => getgrouplist(&name, gid)?,
            None => vec![gid],
        };
        Ok(Self { uid, gid, groups })
    }

    pub(crate) fn own(&self, work: &Path) -> io::Result<()> {
        std::os::unix::fs::chown(work, Some(self.uid.as_raw()), Some(self.gid.as_raw()))
    }

    pub fn uid(&self) -> u32 {
        self.uid.as_raw()
    }

    pub fn gid(&self) -> u32 {
        self.gid.as_raw()
    }

    pub fn numbers(&self) -> String {
        format!("{}:{}", self.uid, self.gid)
    }

    /// Makes this user the owner of `directory`, unless the user can already write to it.
    pub fn make_writable(&self, directory: impl AsFd) -> nix::Result<()> {
        let found = fstat(&directory)?;
        let bit =
            if self.groups.contains(&Gid::from_raw(found.st_gid)) { libc::S_IWGRP } else { libc::S_IWOTH };
        if self.uid.is_root() || found.st_uid == self.uid.as_raw() || found.st_mode & bit != 0 {
            return Ok(());
        }
        fchownat(directory, "", Some(self.uid), Some(self.gid), AtFlags::AT_EMPTY_PATH)
    }

    /// Revokes this user's permissions on `directory`, taking over its ownership if needed.
    pub fn keep_out(&self, directory: &Path) -> io::Result<()> {
        let found = directory.metadata()?;
        if found.uid() == self.uid.as_raw() {
            std::os::unix::fs::chown(directory, Some(Uid::effective().as_raw()), None)?;
        }
        let group = Gid::from_raw(found.gid());
        let is_in_group = group == self.gid || self.groups.contains(&group);
        let bits = if is_in_group { libc::S_IRWXG | libc::S_IRWXO } else { libc::S_IRWXO };
        if found.mode() & bits == 0 {
            return Ok(());
        }
        std::fs::set_permissions(directory, PermissionsExt::from_mode(found.mode() & !bits))
    }

    /// Switches to this user permanently, which clears the parent-death signal. Async-signal-safe.
    pub(crate) fn enter(&self) -> io::Result<()> {
        setgroups(&self.groups)?;
        setgid(self.gid)?;
        Ok(setuid(self.uid)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_are_found() {
        let of = |text: &str| Credentials::find(text).map(|found| (found.uid.as_raw(), found.gid.as_raw()));
        assert_eq!(of("root").unwrap(), (0, 0));
        assert_eq!(of("0:7").unwrap(), (0, 7));
        assert_eq!(of("54321").unwrap(), (54321, 54321));
        for unknown in ["no-such-user", "root:no-such-group", ""] {
            assert!(of(unknown).unwrap_err().to_string().contains("there is no such"), "{unknown:?}");
        }
    }
}
