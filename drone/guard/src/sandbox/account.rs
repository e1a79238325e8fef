//! The entry of an isolated backend's user in `/etc/passwd` and `/etc/group`. Programs such as ssh and tmux
//! take the home and the shell from there, not from the environment.

/// The name given to a user or group that has only a numeric id.
pub const ACCOUNT_NAME: &str = "backend";

/// The user that an isolated backend runs as, as it appears inside the sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
    pub home: String,
    pub shell: String,
}

fn field(entry: &str, index: usize) -> &str {
    entry.split(':').nth(index).unwrap_or_default()
}

fn has_id(entry: &str, id: u32) -> bool {
    field(entry, 2).parse() == Ok(id)
}

impl Account {
    /// Adopts the name from the user's entry in `passwd`, if any, and its shell if that allows logins.
    pub fn as_in(mut self, passwd: &str) -> Self {
        if let Some(entry) = passwd.lines().find(|entry| has_id(entry, self.uid)) {
            self.name = field(entry, 0).to_owned();
            let shell = field(entry, 6);
            if !matches!(shell.rsplit('/').next(), Some("" | "nologin" | "false")) {
                self.shell = shell.to_owned();
            }
        }
        self
    }

    /// Returns `original` with this user in place of any entry with its name or number.
    pub fn passwd(&self, original: &str) -> String {
        let Self { name, uid, gid, home, shell } = self;
        // Fall back to `/tmp`, since the passwd format cannot escape these characters.
        let home = if home.contains([':', '\n']) { "/tmp" } else { home };
        let own = format!("{name}:x:{uid}:{gid}:{name}:{home}:{shell}");
        let others = original.lines().filter(|entry| !has_id(entry, *uid) && field(entry, 0) != name);
        others.chain([own.as_str()]).flat_map(|entry| [entry, "\n"]).collect()
    }

    pub fn group(&self, original: &str) -> String {
        if original.lines().any(|entry| has_id(entry, self.gid)) {
            return original.to_owned();
        }
        format!("{ACCOUNT_NAME}:x:{}:\n{original}", self.gid)
    }

    /// Returns the variables that a login sets, other than `HOME`.
    pub fn env(&self) -> [(String, String); 3] {
        [("USER", &self.name), ("LOGNAME", &self.name), ("SHELL", &self.shell)]
            .map(|(name, value)| (name.to_owned(), value.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: &str = "root:x:0:0:root:/root:/bin/zsh";
    const APP: &str = "app:x:7:7::/nonexistent:/usr/sbin/nologin";

    fn account(uid: u32, home: &str) -> Account {
        Account { name: ACCOUNT_NAME.into(), uid, gid: uid, home: home.into(), shell: "/bin/sh".into() }
    }

    #[test]
    fn a_user_keeps_its_name_and_gets_a_home_and_a_shell_that_works() {
        let original = format!("{ROOT}\n{APP}");
        let passwd = |uid, home| account(uid, home).as_in(&original).passwd(&original);
        assert_eq!(passwd(7, "/data"), format!("{ROOT}\napp:x:7:7:app:/data:/bin/sh\n"));
        assert_eq!(passwd(0, "/data"), format!("{APP}\nroot:x:0:0:root:/data:/bin/zsh\n"));
        assert_eq!(passwd(9, "/a:b\nc"), format!("{original}\nbackend:x:9:9:backend:/tmp:/bin/sh\n"));
    }

    #[test]
    fn only_a_group_without_a_name_gets_one() {
        assert_eq!(account(0, "/").group("root:x:0:\n"), "root:x:0:\n");
        assert_eq!(account(9, "/").group("root:x:0:\n"), "backend:x:9:\nroot:x:0:\n");
    }
}
