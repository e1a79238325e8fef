//! Gives the user of an isolated container a name, a shell and its `HOME`, which ssh and tmux look up.
//!
//! The files are copied into the container and not mounted, so that `useradd` can still replace them.

use super::image_files;
use super::image_user::{entries, resolve};
use bollard::Docker;
use bollard::query_parameters::UploadToContainerOptionsBuilder;
use holdfast_guard::{ACCOUNT_NAME, Account};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use tar::{Builder, EntryType, Header};

/// The home directories in `/etc/passwd` that mean "no home".
const NO_HOMES: [&str; 4] = ["", "/", "/nonexistent", "/dev/null"];
const HOME: &str = "/home/backend";
/// Capacity of the account cache. An entry takes at most 2 MiB, and usually 2 KiB.
const IMAGES_MAX: usize = 64;

#[derive(Debug)]
struct ImageAccounts {
    passwd: String,
    groups: String,
    shell: &'static str,
}

/// Caches accounts by image id, since the engine mounts the container for every file that is read.
#[derive(Debug, Clone, Default)]
pub(super) struct AccountCache(Arc<Mutex<HashMap<String, Arc<ImageAccounts>>>>);

impl AccountCache {
    /// Adds or completes the user's account in a container that has not started yet.
    pub(super) async fn complete(&self, docker: &Docker, container: &str) -> io::Result<()> {
        let found = docker.inspect_container(container, None).await.map_err(io::Error::other)?;
        let image = found.image.ok_or_else(|| io::Error::other("the engine does not name its image"))?;
        let accounts = self.of_image(docker, container, image).await?;
        let config = found.config.unwrap_or_default();
        let user = config.user.as_deref().filter(|user| !user.is_empty()).unwrap_or("0");
        // Leave an unknown user to the engine, which refuses to start the container and says why.
        let Some((uid, gid)) = resolve(user, &accounts.passwd, &accounts.groups) else { return Ok(()) };
        let home = config.env.iter().flatten().find_map(|variable| variable.strip_prefix("HOME="));
        let changes = accounts.changes(uid, gid, home);
        if changes == AccountChanges::default() {
            return Ok(());
        }
        let options = UploadToContainerOptionsBuilder::new().path("/").build();
        let archive = bollard::body_full(changes.archive(uid, gid)?.into());
        docker.upload_to_container(container, Some(options), archive).await.map_err(io::Error::other)
    }

    async fn of_image(
        &self,
        docker: &Docker,
        container: &str,
        image: String,
    ) -> io::Result<Arc<ImageAccounts>> {
        if let Some(cached) = self.0.lock().get(&image) {
            return Ok(Arc::clone(cached));
        }
        let has_bash = image_files::exists(docker, container, "/bin/bash").await;
        let accounts = Arc::new(ImageAccounts {
            passwd: image_files::read(docker, container, "/etc/passwd").await?,
            groups: image_files::read(docker, container, "/etc/group").await?,
            shell: if has_bash { "/bin/bash" } else { "/bin/sh" },
        });
        let mut cache = self.0.lock();
        if cache.len() >= IMAGES_MAX {
            cache.clear();
        }
        cache.insert(image, Arc::clone(&accounts));
        Ok(accounts)
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
struct AccountChanges {
    passwd: Option<String>,
    groups: Option<String>,
    creates_home: bool,
}

impl ImageAccounts {
    /// Computes the changes to a user's account. `home` is the container's `HOME`, which overrides `passwd`.
    fn changes(&self, uid: u32, gid: u32, home: Option<&str>) -> AccountChanges {
        let entry = self.passwd.lines().find(|line| entries(line).any(|entry| entry.1 == uid));
        let [old_home, old_shell] = [5, 6].map(|index| entry.and_then(|entry| entry.split(':').nth(index)));
        let home = home.filter(|home| !home.is_empty()).or(old_home.filter(|home| !NO_HOMES.contains(home)));
        let account = Account {
            name: if uid == 0 { "root" } else { ACCOUNT_NAME }.to_owned(),
            uid,
            gid,
            home: home.unwrap_or(HOME).to_owned(),
            shell: self.shell.to_owned(),
        };
        let account = account.as_in(&self.passwd);
        let is_complete =
            old_home == Some(account.home.as_str()) && old_shell == Some(account.shell.as_str());
        AccountChanges {
            passwd: (!is_complete).then(|| account.passwd(&self.passwd)),
            groups: Some(account.group(&self.groups)).filter(|groups| *groups != self.groups),
            creates_home: home.is_none(),
        }
    }
}

impl AccountChanges {
    fn archive(&self, uid: u32, gid: u32) -> io::Result<Vec<u8>> {
        let mut archive = Builder::new(Vec::new());
        let mut add = |path: &str, kind, mode, (uid, gid): (u32, u32), text: &str| {
            let mut header = Header::new_gnu();
            header.set_entry_type(kind);
            header.set_mode(mode);
            header.set_uid(uid.into());
            header.set_gid(gid.into());
            header.set_size(text.len() as u64);
            archive.append_data(&mut header, path.trim_start_matches('/'), text.as_bytes())
        };
        for (path, text) in [("/etc/passwd", &self.passwd), ("/etc/group", &self.groups)] {
            if let Some(text) = text {
                add(path, EntryType::Regular, 0o644, (0, 0), text)?;
            }
        }
        if self.creates_home {
            add(HOME, EntryType::Directory, 0o755, (uid, gid), "")?;
        }
        archive.into_inner()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_image_lacks_is_changed() {
        let app = "app:x:7:8:App:/srv:/bin/zsh";
        for (passwd, home, expected) in [
            (app, None, None),
            (app, Some("/srv"), None),
            (app, Some("/data"), Some("app:x:7:8:app:/data:/bin/zsh\n")),
            ("app:x:7:8::/nonexistent:/sbin/nologin", None, Some("app:x:7:8:app:/home/backend:/bin/sh\n")),
            ("", None, Some("backend:x:7:8:backend:/home/backend:/bin/sh\n")),
        ] {
            let image = ImageAccounts { passwd: passwd.into(), groups: "app:x:8:".into(), shell: "/bin/sh" };
            let changes = image.changes(7, 8, home);
            assert_eq!((changes.passwd.as_deref(), changes.groups), (expected, None), "{passwd} {home:?}");
            assert_eq!(changes.creates_home, expected.is_some_and(|passwd| passwd.contains(HOME)));
            assert_eq!(image.changes(7, 9, home).groups.unwrap(), "backend:x:9:\napp:x:8:");
        }
    }
}
