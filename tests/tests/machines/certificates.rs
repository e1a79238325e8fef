//! `holdfast machines renew`, and certificates that the operator provides.

use super::site::{CLUSTER, DOMAIN, Machine, MachineNetwork, PROXY_PORT, run};
use super::{backend_template, curl};
use holdfast_client::ClientTls;
use holdfast_tests::harness::{LONG, SHORT, binary, command, wait_slowly, wait_until};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const FILES: [&str; 3] = ["controller/api.pem", "controller/peer.pem", "proxy/proxy.pem"];

/// A port that speaks HTTPS, and the CA that must vouch for it.
struct Endpoint<'a> {
    machine: &'a Machine,
    url: String,
    ca: PathBuf,
}

impl<'a> Endpoint<'a> {
    fn api(machine: &'a Machine) -> Self {
        Self { machine, url: machine.url() + "/pub/health", ca: machine.file("ca.pem") }
    }

    fn proxy(machine: &'a Machine) -> Self {
        Self { machine, url: format!("https://{CLUSTER}:{PROXY_PORT}/"), ca: machine.file("proxy-ca.pem") }
    }

    /// The certificate of a new connection, if it is valid.
    async fn certificate(&self) -> Result<Vec<u8>, reqwest::Error> {
        let tls = ClientTls::new(Some(&self.ca), None).unwrap();
        let client =
            holdfast_test_support::http::builder().tls_backend_preconfigured(tls.config()).tls_info(true);
        let client = client.redirect(reqwest::redirect::Policy::none());
        let client = client.resolve(CLUSTER, self.machine.at(PROXY_PORT)).build()?;
        let response = client.get(&self.url).send().await?;
        Ok(response.extensions().get::<reqwest::tls::TlsInfo>().unwrap().peer_certificate().unwrap().to_vec())
    }

    async fn wait_for_certificate(&self) -> Vec<u8> {
        wait_slowly(&self.url, SHORT, async || self.certificate().await).await
    }
}

/// Makes a certificate look as if most of its life were over.
fn backdate(machine: &Machine, name: &str) {
    let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1);
    File::open(machine.file(name)).unwrap().set_modified(long_ago).unwrap();
}

#[tokio::test]
async fn certificates_are_renewed_and_served_without_a_restart() {
    let site = MachineNetwork::new();
    let (mut one, mut edge) = (site.machine("one", 1), site.machine("edge", 2));
    let token = one.init("--roles controller,proxy --certificate-lifetime 30s");
    one.start();
    one.wait_for_voters(1).await;
    edge.join(&token, "--roles proxy");
    edge.start();
    assert!(!edge.file("controller").exists(), "it has no CA to sign with");

    let peer = one.read("controller/peer.pem");
    let mut first = Vec::new();
    for endpoint in [Endpoint::api(&one), Endpoint::proxy(&one), Endpoint::proxy(&edge)] {
        let certificate = endpoint.wait_for_certificate().await;
        first.push((endpoint, certificate));
    }
    for (endpoint, old) in &first {
        // A failed request would mean that the old certificate has expired in use.
        wait_slowly("a new certificate", LONG, async || {
            if endpoint.certificate().await.unwrap() == *old { Err(endpoint.url.clone()) } else { Ok(()) }
        })
        .await;
    }
    wait_slowly("a new certificate for peers", SHORT, async || {
        if one.read("controller/peer.pem") == peer { Err("the old one") } else { Ok(()) }
    })
    .await;
}

#[tokio::test]
async fn a_proxy_certificate_of_another_ca_is_served_and_left_alone() {
    let site = MachineNetwork::new();
    let mut one = site.machine("one", 1);
    one.init("--roles controller,proxy");
    one.start_only(&["controller", "proxy"]);
    one.wait_for_voters(1).await;
    Endpoint::proxy(&one).wait_for_certificate().await;
    let renews = || {
        let before = one.read("proxy/proxy.pem");
        run(&mut one.local("machines renew")).unwrap();
        one.read("proxy/proxy.pem") != before
    };
    assert!(!renews(), "it is not due");
    backdate(&one, "proxy/proxy.pem");
    assert!(renews());

    let public = site.dir.path().join("public");
    run(command(&binary("holdfast"), None).args(["certs", CLUSTER, "--dir"]).arg(&public)).unwrap();
    let read = |suffix: &str| fs::read_to_string(public.join(format!("{CLUSTER}{suffix}.pem"))).unwrap();
    fs::write(one.file("proxy/new.pem"), read("-key") + &read("")).unwrap();
    fs::rename(one.file("proxy/new.pem"), one.file("proxy/proxy.pem")).unwrap();
    backdate(&one, "proxy/proxy.pem");
    assert!(!renews());
    Endpoint { ca: public.join("ca.pem"), ..Endpoint::proxy(&one) }.wait_for_certificate().await;
}

#[tokio::test]
async fn a_machine_whose_certificates_have_all_expired_replaces_them_without_a_cluster() {
    let site = MachineNetwork::new();
    let mut one = site.machine("one", 1);
    one.init("--roles controller,proxy");

    // With a lifetime of zero, the renewal itself issues expired certificates.
    let settings = "controller/authority/cluster.json";
    let original = one.read(settings);
    let mut changed: Value = serde_json::from_str(&original).unwrap();
    changed["certificate_lifetime_ms"] = json!(0);
    fs::write(one.file(settings), changed.to_string()).unwrap();
    for name in FILES {
        fs::remove_file(one.file(name)).unwrap();
    }
    one.start_only(&["renew"]);
    wait_until("expired certificates", SHORT, async || {
        FILES.into_iter().find(|name| !one.file(name).exists()).map_or(Ok(()), Err)
    })
    .await;
    one.kill();
    fs::write(one.file(settings), original).unwrap();

    let expired = FILES.map(|name| (name, one.read(name)));
    one.start_only(&["renew"]);
    wait_until("new certificates", SHORT, async || {
        expired.iter().find(|(name, old)| one.read(name) == *old).map_or(Ok(()), |(name, _)| Err(*name))
    })
    .await;
    one.start_only(&["controller", "proxy"]);
    one.wait_for_voters(1).await;
    Endpoint::proxy(&one).wait_for_certificate().await;
}

/// Returns the files of a new certificate and of its key. Without an issuer it is that of a CA.
fn public_certificate(site: &MachineNetwork, name: &str, issuer: Option<&[String; 2]>) -> [String; 2] {
    let files = ["crt", "key"].map(|suffix| format!("{}/{name}.{suffix}", site.dir.path().display()));
    let mut openssl = command(Path::new("openssl"), None);
    openssl.args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes".split(' '));
    if let Some([certificate, key]) = issuer {
        openssl.args(["-CA", certificate, "-CAkey", key, "-addext", "basicConstraints=CA:FALSE"]);
        openssl.args(["-addext", &format!("subjectAltName=DNS:{name}")]);
    }
    run(openssl.args(["-subj", &format!("/CN={name}"), "-out", &files[0], "-keyout", &files[1]])).unwrap();
    files
}

#[tokio::test]
async fn the_status_names_what_browsers_would_refuse_until_certificates_are_installed() {
    const CUSTOMER: &str = "shop.customer.test";
    let site = MachineNetwork::new();
    let mut one = site.machine("one", 1);
    let mut new = site.machine("new", 2);
    let token = one.init("");
    let ca = public_certificate(&site, "public", None);
    let wildcard = public_certificate(&site, &format!("*.{DOMAIN}"), Some(&ca));
    let customers = public_certificate(&site, CUSTOMER, Some(&ca));
    let pem = wildcard.each_ref().map(|file| fs::read_to_string(file).unwrap()).concat();
    fs::write(one.file("proxy/proxy.pem"), pem).unwrap();
    one.start();
    one.wait_for_voters(1).await;
    new.join(&token, "--roles proxy");
    new.start();
    one.client().put_template("app", &backend_template(&site)).await.unwrap();
    let ours = format!("acme.{DOMAIN}");
    for host in [ours.as_str(), CUSTOMER] {
        one.cli(&format!("hosts add {host} --key acme --template app --public"));
    }
    let wait_for_status = async |texts: &[&str]| {
        wait_slowly("the status", LONG, async || {
            let status =
                String::from_utf8(one.cli_command("cluster status").output().unwrap().stdout).unwrap();
            if texts.iter().all(|text| status.contains(text)) { Ok(()) } else { Err(status) }
        })
        .await;
    };
    wait_for_status(&["new lacks the certificate", &format!("no proxy has a certificate for {CUSTOMER}:")])
        .await;

    for (host, [chain, key]) in [(ours.as_str(), wildcard), (CUSTOMER, customers)] {
        run(one.cli_command("hosts certificate").args([&chain, &key])).unwrap();
        let url = format!("https://{host}/");
        for proxy in [&one, &new] {
            let visit = async || run(&mut curl(proxy.at(PROXY_PORT), Path::new(&ca[0]), &url, &[]));
            wait_slowly(&url, LONG, visit).await;
        }
    }
    assert_eq!(one.cli("hosts list").matches(" valid ").count(), 2);
    wait_slowly("a healthy cluster", LONG, async || run(&mut one.cli_command("cluster status"))).await;
    one.cli(&format!("hosts certificate --remove {CUSTOMER}"));
    wait_for_status(&["1 of 1 certificates", "no proxy has a certificate"]).await;
}
