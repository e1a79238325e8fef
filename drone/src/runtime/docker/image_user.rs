//! Resolves the user that an image names to numeric ids, from the image's own files as the engine does.

use super::image_files;
use bollard::Docker;
use std::io;

/// Returns the `UID:GID` of a created container, or `None` if its image names no user.
pub(super) async fn numbers(docker: &Docker, container: &str) -> io::Result<Option<String>> {
    let found = docker.inspect_container(container, None).await.map_err(io::Error::other)?;
    let Some(user) = found.config.and_then(|config| config.user).filter(|user| !user.is_empty()) else {
        return Ok(None);
    };
    // Ignore read errors, since a numeric user needs neither file.
    let read = |path| async move { image_files::read(docker, container, path).await.unwrap_or_default() };
    let passwd = read("/etc/passwd").await;
    let groups = if user.contains(':') { read("/etc/group").await } else { String::new() };
    let unknown = || io::Error::other(format!("{user:?} is not in the image's /etc/passwd and /etc/group"));
    let (uid, gid) = resolve(&user, &passwd, &groups).ok_or_else(unknown)?;
    Ok(Some(format!("{uid}:{gid}")))
}

/// Resolves `USER[:GROUP]` to ids. A numeric user without an entry in `passwd` defaults to group 0.
pub(super) fn resolve(text: &str, passwd: &str, groups: &str) -> Option<(u32, u32)> {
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
    Some((uid, gid))
}

/// Parses `/etc/passwd` or `/etc/group` into each line's name, id and, for a user, primary group.
pub(super) fn entries(file: &str) -> impl Iterator<Item = (&str, u32, Option<u32>)> {
    file.lines().filter_map(|line| {
        let mut fields = line.split(':');
        Some((fields.next()?, fields.nth(1)?.parse().ok()?, fields.next().and_then(|gid| gid.parse().ok())))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_mean_what_the_image_says() {
        let passwd = "app:x:1000:1001::/:/bin/sh\nnobody:x:7:8::/:/bin/sh\n";
        for (user, expected) in [
            ("app", Some((1000, 1001))),
            ("nobody", Some((7, 8))),
            ("1000", Some((1000, 1001))),
            ("2000", Some((2000, 0))),
            ("2000:5", Some((2000, 5))),
            ("app:staff", Some((1000, 50))),
            ("unknown", None),
            ("app:unknown", None),
        ] {
            assert_eq!(resolve(user, passwd, "staff:x:50:app\n"), expected, "{user}");
        }
    }
}
