//! The choice to isolate backends reaches every machine's settings. No drone runs with it here.

use super::site::{DOMAIN, Machine, MachineNetwork, run};
use holdfast_tests::harness::{LONG, command, wait_slowly};
use nix::unistd::Uid;
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

/// Runs `init` or `join` without the right to configure networks.
fn assert_cannot_isolate(machine: &Machine, words: &str) {
    let mut setup = machine.setup(words);
    if Uid::effective().is_root() {
        let mut limited = command(Path::new("setpriv"), None);
        limited.args(["--bounding-set=-net_admin", "--inh-caps=-net_admin"]);
        limited.arg(setup.get_program()).args(setup.get_args());
        setup = limited;
    }
    let refusal = run(&mut setup).unwrap_err();
    assert!(refusal.contains("cannot isolate backends: "), "{refusal}");
    assert!(refusal.contains("--isolate-backends=false"), "{refusal}");
    assert!(machine.contents().is_empty(), "files have changed: {refusal}");
}

#[tokio::test]
async fn isolation_reaches_a_machine_after_its_upgrade_and_keeps_out_one_that_cannot_isolate() {
    let mut site = MachineNetwork::new();
    site.variables = &[("HOLDFAST_TEST_RELOAD_MS", "250")];
    let mut one = site.machine("one", 1);
    let token = one.init("--roles controller");
    one.start();
    one.wait_for_voters(1).await;
    let join = format!("join {token} --roles drone");
    let mut two = site.machine("two", 2);
    two.set_up(&join);
    let off = "HOLDFAST_ISOLATE_BACKENDS=false\n";
    assert!(two.read("drone.env").contains(off));
    let before = two.read("drone.env").replace(off, "");

    let isolate = format!("machines isolate-backends --dir {}", one.dir.display());
    let refusal = run(&mut one.cli_command(&format!("{isolate} --allow-inbound 10.0.0.0/33"))).unwrap_err();
    assert!(refusal.contains("10.0.0.0/33"), "{refusal}");
    one.spawn("isolate", &mut one.cli_command(&format!("{isolate} --allow-inbound 10.1.0.0/16,fd00::5")));
    let shared = wait_slowly("the new settings", LONG, async || {
        let shared: Value = serde_json::from_str(&one.read("controller/authority/cluster.json")).unwrap();
        if shared["isolation"]["is_on"] == true { Ok(shared) } else { Err("isolation is off") }
    })
    .await;
    // Version 0.5 records the version of the settings, and drops what it does not know of them.
    let applied = json!({"version": shared["version"], "domains": [DOMAIN]});
    fs::write(two.file("applied.json"), applied.to_string()).unwrap();
    two.start_only(&["renew"]);
    wait_slowly("the command's result", LONG, async || {
        let said = fs::read_to_string(one.log("isolate")).unwrap();
        if said.contains("new backends are isolated") { Ok(()) } else { Err(said) }
    })
    .await;
    let added = "HOLDFAST_ALLOW_INBOUND=10.1.0.0/16,fd00::5/128\nHOLDFAST_ISOLATE_BACKENDS=true\n";
    assert_eq!(two.read("drone.env"), format!("{before}{added}"));

    let unfit = site.machine("unfit", 3);
    assert_cannot_isolate(&unfit, &join);
    assert_cannot_isolate(&unfit, &format!("init --domain {DOMAIN} --isolate-backends"));
    assert_eq!(one.client().list_machines().await.unwrap().len(), 2);

    one.cli(&format!("{isolate} --off --allow-inbound none"));
    assert_eq!(two.read("drone.env"), format!("{before}{off}"));
}
