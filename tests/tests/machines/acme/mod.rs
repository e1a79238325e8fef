//! Controllers order certificates from Pebble, which validates the names at real proxies.

mod pebble;

use super::backend_template;
use super::site::{CLUSTER, Machine, run};
use holdfast_api::certificates::{CertificateInfo, CertificatePage};
use holdfast_tests::harness::{LONG, lacks_root, wait_slowly};
use pebble::{BLOCKED, Pebble};
use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

const WILDCARD: &str = "*.example.test";
const DELEGATION: &str = "_acme-challenge.example.test";
const SHOP: &str = "shop.globex.test";

/// Repeats a command until it succeeds, since the controllers may be starting or electing.
async fn cli(machine: &Machine, words: &str) -> String {
    wait_slowly(words, LONG, async || run(&mut machine.cli_command(words))).await
}

async fn add_hosts(ca: &Pebble, machine: &Machine, names: &[&str]) {
    fs::write(ca.path("app.json"), backend_template(&ca.site).to_string()).unwrap();
    cli(machine, &format!("templates put app {}", ca.path("app.json").display())).await;
    for name in names {
        cli(machine, &format!("hosts add {name} --key k --template app")).await;
    }
}

fn get(ca: &Pebble, machine: &Machine, route: &str) -> Result<String, String> {
    let access = format!("--cacert {} --oauth2-bearer {}", machine.file("ca.pem").display(), machine.token());
    ca.curl(&format!("--fail {access} {}/ctrl/{route}", machine.url()))
}

async fn wait_for(ca: &Pebble, machine: &Machine, name: &str, holds: impl Fn(&CertificateInfo) -> bool) {
    wait_slowly(name, 2 * LONG, async || {
        let text = get(ca, machine, "certificates")?;
        let page: CertificatePage = serde_json::from_str(&text).unwrap();
        if page.certificates.iter().any(|info| info.name == name && holds(info)) { Ok(()) } else { Err(text) }
    })
    .await;
}

fn fails_with(text: &str) -> impl Fn(&CertificateInfo) -> bool {
    move |info| info.reason.as_ref().is_some_and(|reason| reason.contains(text))
}

fn is_issued(info: &CertificateInfo) -> bool {
    info.expires_at.is_some()
}

#[tokio::test]
async fn wrong_dns_is_reported_and_costs_no_order_until_it_is_mended() {
    if lacks_root() {
        return;
    }
    let (ca, [mut one]) = Pebble::with_machines().await;
    ca.point(SHOP, ca.machine.address);
    ca.point(BLOCKED, one.address);
    one.init("");
    ca.boot(&mut one);
    add_hosts(&ca, &one, &[SHOP, BLOCKED, "nowhere.test", "acme.example.test"]).await;
    cli(&one, &format!("hosts acme me@example.test --acme-directory {}", ca.directory())).await;
    wait_for(&ca, &one, WILDCARD, fails_with(&format!("`{DELEGATION}. NS {CLUSTER}.`"))).await;
    wait_for(&ca, &one, SHOP, fails_with("not a proxy of this cluster")).await;
    wait_for(&ca, &one, "nowhere.test", fails_with("no address in DNS")).await;
    wait_for(&ca, &one, BLOCKED, fails_with("the CA reports rejectedIdentifier")).await;
    ca.served(&one, CLUSTER).await;
    assert!(ca.orders(SHOP).is_empty() && ca.orders(WILDCARD).is_empty());

    ca.point(SHOP, one.address);
    ca.point(DELEGATION, one.address);
    ca.served(&one, SHOP).await;
    assert_eq!(ca.served(&one, "acme.example.test").await, ca.served(&one, "any.example.test").await);
    for name in ["nowhere.test", "acme.example.test", "any.example.test"] {
        assert!(ca.orders(name).is_empty(), "{name}");
    }
}

#[tokio::test]
async fn a_lost_account_is_replaced_and_the_ca_can_ask_for_an_early_renewal() {
    if lacks_root() {
        return;
    }
    let (mut ca, [mut one]) = Pebble::with_machines().await;
    ca.point(SHOP, one.address);
    one.init("");
    ca.boot(&mut one);
    cli(&one, &format!("hosts acme me@example.test --acme-directory {}", ca.directory())).await;
    wait_for(&ca, &one, CLUSTER, is_issued).await;

    ca.restart().await;
    fs::write(ca.path("renew"), "").unwrap();
    add_hosts(&ca, &one, &[SHOP]).await;
    // Only the second certificate's window is a day away.
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let tomorrow_s = now_s + 80_000..now_s + 90_000;
    wait_for(&ca, &one, SHOP, |info| {
        info.next_attempt_at.is_some_and(|ms| tomorrow_s.contains(&(ms / 1000)))
    })
    .await;
    assert!(ca.orders(SHOP).iter().any(|kind| kind == "renewal"));
    ca.served(&one, SHOP).await;
}

#[tokio::test]
async fn a_stolen_account_is_replaced_and_a_name_that_has_moved_away_is_reported() {
    if lacks_root() {
        return;
    }
    let (ca, [mut one]) = Pebble::with_machines().await;
    ca.point(SHOP, one.address);
    one.init("");
    ca.boot(&mut one);
    let enable = format!("hosts acme me@example.test --acme-directory {}", ca.directory());
    cli(&one, &enable).await;
    wait_for(&ca, &one, CLUSTER, is_issued).await;
    let challenge = || ca.curl(&format!("http://{}/.well-known/acme-challenge/token", one.address));
    let stolen = challenge().unwrap();
    cli(&one, &format!("{enable} --new-account")).await;
    wait_slowly("the proxy's response changes", LONG, async || {
        challenge()?.ne(&stolen).then_some(()).ok_or(String::new())
    })
    .await;
    add_hosts(&ca, &one, &[SHOP]).await;
    ca.served(&one, SHOP).await;

    // A leader begins with a check of all names.
    ca.point(SHOP, ca.machine.address);
    one.kill();
    ca.boot(&mut one);
    wait_for(&ca, &one, SHOP, |info| info.dns_problem.is_some()).await;
    let problem = format!("{SHOP} resolves to {}, which is not a proxy", ca.machine.address);
    assert!(cli(&one, "hosts list").await.contains(&problem));
    wait_slowly("the note", LONG, async || {
        get(&ca, &one, "health")?.contains(&problem).then_some(()).ok_or(String::new())
    })
    .await;
    ca.point(SHOP, one.address);
    wait_for(&ca, &one, SHOP, |info| info.dns_problem.is_none()).await;
}

#[tokio::test]
async fn another_controller_completes_the_order_of_one_that_is_killed_after_finalising() {
    if lacks_root() {
        return;
    }
    let (ca, mut machines) = Pebble::with_machines::<3>().await;
    // Then the shop's order is the only one.
    fs::remove_file(ca.path("zone").join(CLUSTER)).unwrap();
    ca.point(SHOP, machines[0].address);
    let token = machines[0].init("");
    for (index, machine) in machines.iter_mut().enumerate() {
        if index > 0 {
            machine.join(&token, "");
        }
        ca.boot(machine);
        wait_slowly("one more voter", LONG, async || {
            get(&ca, machine, "machines")?;
            let cluster = get(&ca, machine, "cluster")?;
            if cluster.matches(r#""role":"follower""#).count() == index { Ok(()) } else { Err(cluster) }
        })
        .await;
    }
    fs::write(ca.path("hold"), "").unwrap();
    cli(&machines[0], &format!("hosts acme me@example.test --acme-directory {}", ca.directory())).await;
    add_hosts(&ca, &machines[0], &[SHOP]).await;
    let holder = wait_slowly("a finalisation", 2 * LONG, async || {
        let held = fs::read_to_string(ca.path("held")).unwrap_or_default();
        machines.iter().position(|machine| machine.address.to_string() == held).ok_or(held)
    })
    .await;
    machines[holder].stop("controller", nix::sys::signal::Signal::SIGKILL);
    let orders = ca.orders(SHOP);

    let chain = ca.served(&machines[1], SHOP).await;
    assert_eq!(ca.served(&machines[2], SHOP).await, chain);
    assert_eq!(ca.orders(SHOP), orders);
    let log = fs::read_to_string(ca.machine.log("pebble")).unwrap();
    assert_eq!(log.matches("Issued certificate serial").count(), 1, "{log}");
}
