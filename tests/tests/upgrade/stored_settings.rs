//! The `/etc/holdfast` that `holdfast init` has written, in `etc.tar.xz`. Today's programs run with it as their
//! units would, but all as root, since other users may be unable to read the build.

use super::stored_machine::StoredMachine;
use serde_json::Value;

/// The certificates are valid for 90 days, and are renewed after a third of that.
const RENEWAL_DUE_DAYS: i64 = 45;
const DEMO_BACKEND: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/demo-backend.pl");
const CURL: &str = "curl -sSf --noproxy '*' --cacert /etc/holdfast/proxy-ca.pem --connect-to ::127.0.0.1:";

/// The shell command of a unit with this `EnvironmentFile=` and `ExecStart=`.
fn unit(settings: &str, program: &str) -> String {
    format!("set -a && . /etc/holdfast/{settings} && exec {program}")
}

fn assert_settings_work(commit: &str) {
    StoredMachine::run(commit, "etc.tar.xz", RENEWAL_DUE_DAYS, async |machine| {
        let controller = "holdfast-controller --data-dir /var/lib/holdfast/controller-1";
        machine.start("controller", &unit("controller-1.env", controller));
        machine.start("drone", &unit("drone.env", "holdfast-drone --data-dir /var/lib/holdfast/drone"));
        machine.start("proxy", &unit("proxy.env", "holdfast-proxy"));

        // The command line finds the controller, the CA and its token in `cli.toml`.
        let is_ready = |text: &str| serde_json::from_str::<Value>(text).unwrap()[0]["drone_state"] == "ready";
        machine.wait("holdfast --json machines list", is_ready).await;
        let connected = machine.sh(&format!(
            r#"holdfast --json connect --key k --id ba-k --files --wait --wait-for-drone -- \
               perl -e "$(cat '{DEMO_BACKEND}')""#
        ));
        let connected: Value = serde_json::from_str(&connected).unwrap();
        let url = connected["url"].as_str().unwrap();
        machine.wait(&format!("{CURL} {url}"), |page| page.starts_with("key=k ")).await;
        // The proxy holds this response until the drone has saved the file in the store.
        machine.sh(&format!("{CURL} --data 'a note' {url}"));
        assert!(machine.sh(&format!("{CURL} {url}")).ends_with("a note\n"));
        machine.sh("holdfast backends terminate --hard ba-k");
        machine.wait_terminated("holdfast", "ba-k").await;

        machine.sh(&unit("backup.env", "holdfast snapshot save /var/lib/holdfast/backups --keep $KEEP"));
        // A renewal needs the machine's own token, and the controller's CAs with their keys.
        let certificate = machine.sh("cat /etc/holdfast/proxy/proxy.pem");
        machine.sh("holdfast machines renew");
        assert!(machine.sh("cat /etc/holdfast/proxy/proxy.pem") != certificate);
    });
}

#[test]
fn the_settings_of_d4d9bae2_run_todays_programs() {
    assert_settings_work("d4d9bae2");
}

#[test]
fn the_settings_of_053163a7_run_todays_programs() {
    assert_settings_work("053163a7");
}

#[test]
fn the_settings_of_b5cf8d44_run_todays_programs() {
    assert_settings_work("b5cf8d44");
}

#[test]
fn the_settings_of_9b460cc2_run_todays_programs() {
    assert_settings_work("9b460cc2");
}
