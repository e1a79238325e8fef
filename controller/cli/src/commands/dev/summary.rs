use super::children::Running;
use super::plan::{Plan, are_default};
use crate::common::format::{count, duration, shell_word};
use serde_json::{Value, json};
use std::path::Path;

pub(crate) struct Summary<'a> {
    pub(crate) plan: &'a Plan,
    /// The controllers, then the drones, then the proxy, in the plan's order.
    pub(crate) children: &'a [Running],
    pub(crate) dir: &'a Path,
    pub(crate) temporary: bool,
    pub(crate) took_ms: u64,
    /// The name by which this program was invoked (`argv[0]`).
    pub(crate) program: String,
}

impl Summary<'_> {
    pub(crate) fn json(&self) -> Value {
        let plan = self.plan;
        let dir = self.dir.to_string_lossy();
        let pids = |from: usize| self.children.iter().skip(from).map(|running| running.pid);
        let controllers: Vec<Value> = plan
            .controllers
            .iter()
            .zip(pids(0))
            .map(|(c, pid)| {
                json!({ "id": c.id, "url": c.url, "pid": pid, "log": c.process.log.to_string_lossy() })
            })
            .collect();
        let drones: Vec<Value> = plan
            .drones
            .iter()
            .zip(pids(plan.controllers.len()))
            .map(|(d, pid)| json!({ "name": d.name, "pid": pid, "log": d.process.log.to_string_lossy() }))
            .collect();
        let pid = self.children.last().map(|running| running.pid);
        let proxy =
            json!({ "url": plan.proxy.url, "pid": pid, "log": plan.proxy.process.log.to_string_lossy() });
        json!({
            "cluster": plan.cluster, "data_dir": dir, "controllers": controllers, "drones": drones, "proxy": proxy,
            "files_store": plan.store_url
        })
    }

    pub(crate) fn text(&self) -> String {
        let plan = self.plan;
        let mut text = format!(
            "{} and {} are ready after {}\n\n",
            count(plan.controllers.len() as u64, "controller"),
            count(plan.drones.len() as u64, "drone"),
            duration(self.took_ms)
        );
        let controllers = plan.controllers.iter().map(|c| c.url.as_str());
        let urls = controllers.chain(plan.drones.iter().map(|_| "")).chain([plan.proxy.url.as_str()]);
        for (running, url) in self.children.iter().zip(urls) {
            text += &format!("  {:13} {url:22} pid {}\n", running.process.label, running.pid);
        }
        text += "\n";
        text.extend(plan.controllers.first().map(|first| format!("  the console is at {}/\n", first.url)));
        let end = if self.temporary { " (removed on exit)" } else { "" };
        text += &format!("  data and logs in {}{end}\n", self.dir.display());
        text += &format!("  the files of keys (connect --files) are saved in {}\n", plan.store_url);
        text += "\nTry:\n\n";
        text += &format!("  {} connect --key hello --wait -- {}\n", self.called(), sample_backend());
        text += &format!("  {} keys list\n", self.called());
        text += &format!("  {} dev kill leader\n", self.called());
        text + "\nCtrl-C stops everything."
    }

    /// Returns the command prefix for examples, with `--controller` unless the controllers are the default.
    fn called(&self) -> String {
        let urls = self.plan.urls();
        let program = shell_word(&self.program);
        if are_default(&urls) { program } else { format!("{program} --controller {}", urls.join(",")) }
    }
}

/// Returns a sample command that serves HTTP on $PORT, using an interpreter found on this machine.
fn sample_backend() -> &'static str {
    if on_path("python3") {
        r#"sh -c 'exec python3 -m http.server --bind "$HOST" "$PORT"'"#
    } else if on_path("perl") {
        concat!(
            r#"perl -MIO::Socket -e '$s=IO::Socket::INET->new(LocalAddr=>$ENV{HOST},LocalPort=>$ENV{PORT},"#,
            r#"Listen=>9,ReuseAddr=>1) or die; while($c=$s->accept){while(<$c>){last if /^\s*$/} "#,
            r#"print $c "HTTP/1.0 200 OK\r\n\r\nhello\n"; close $c}'"#
        )
    } else {
        "YOUR-SERVER # it must listen on $PORT"
    }
}

fn on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}
