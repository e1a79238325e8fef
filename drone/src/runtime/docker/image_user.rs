//! The numbers of the user that a container's image names. Names are looked up in the image's own files, as the engine does.

use bollard::Docker;
use bollard::query_parameters::DownloadFromContainerOptionsBuilder;
use futures::StreamExt;
use std::io;
use std::pin::pin;

/// How much of `/etc/passwd` or `/etc/group` is read, in bytes.
const FILE_BYTES_MAX: usize = 1024 * 1024;

/// `UID:GID` of a container that was created, or `None` if its image names no user.
pub(super) async fn numbers(docker: &Docker, container: &str) -> io::Result<Option<String>> {
    let found = docker.inspect_container(container, None).await.map_err(io::Error::other)?;
    let Some(user) = found.config.and_then(|config| config.user).filter(|user| !user.is_empty()) else {
        return Ok(None);
    };
    let passwd = archive(docker, container, "/etc/passwd").await;
    let groups =
        if user.contains(':') { archive(docker, container, "/etc/group").await } else { String::new() };
    let unknown = || io::Error::other(format!("{user:?} is not in the image's /etc/passwd and /etc/group"));
    resolve(&user, &passwd, &groups).ok_or_else(unknown).map(Some)
}

/// A tar archive of one file of a container, as text. It is empty if the file cannot be read: many images have no such file.
async fn archive(docker: &Docker, container: &str, path: &str) -> String {
    let options = DownloadFromContainerOptionsBuilder::new().path(path).build();
    let (mut parts, mut bytes) = (pin!(docker.download_from_container(container, Some(options))), Vec::new());
    while bytes.len() < FILE_BYTES_MAX
        && let Some(Ok(part)) = parts.next().await
    {
        bytes.extend_from_slice(&part);
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Resolves `USER[:GROUP]`. A number needs no entry, and then has the group 0.
fn resolve(text: &str, passwd: &str, groups: &str) -> Option<String> {
    let (user, group) = text.split_once(':').unwrap_or((text, ""));
    let (uid, own_gid) = match user.parse::<u32>() {
        Ok(uid) => (uid, entries(passwd).find(|entry| entry.1 == uid).and_then(|entry| entry.2)),
        Err(_) => entries(passwd).find(|entry| entry.0 == user).map(|(_, uid, gid)| (uid, gid))?,
    };
    let gid = match group.parse::<u32>() {
        Ok(gid) => gid,
        Err(_) if group.is_empty() => own_gid.unwrap_or(0),
        Err(_) => entries(groups).find(|entry| entry.0 == group)?.1,
    };
    Some(format!("{uid}:{gid}"))
}

/// The name, the id and a user's group of each line. Tar pads its headers with NUL bytes, so the lines can be found without them.
fn entries(archive: &str) -> impl Iterator<Item = (&str, u32, Option<u32>)> {
    archive.split(['\n', '\0']).filter_map(|line| {
        let mut fields = line.split(':');
        Some((fields.next()?, fields.nth(1)?.parse().ok()?, fields.next().and_then(|gid| gid.parse().ok())))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_mean_what_the_image_says() {
        let passwd = "passwd\0\0ustar\0\0app:x:1000:1001::/:/bin/sh\nnobody:x:7:8::/:/bin/sh\n\0\0";
        for (user, expected) in [
            ("app", Some("1000:1001")),
            ("nobody", Some("7:8")),
            ("1000", Some("1000:1001")),
            ("2000", Some("2000:0")),
            ("2000:5", Some("2000:5")),
            ("app:staff", Some("1000:50")),
            ("unknown", None),
            ("app:unknown", None),
        ] {
            assert_eq!(resolve(user, passwd, "group\0\0staff:x:50:app\n").as_deref(), expected, "{user}");
        }
    }
}
