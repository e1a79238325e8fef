//! A machine and its surroundings, in two network namespaces that have no way out.

use holdfast_network::{Attachment, BackendKind, Network, NetworkConfig, Outbound};
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

pub const TIMEOUT: Duration = Duration::from_secs(60);
pub const INTERNET: Outbound = Outbound::Internet(Vec::new());
pub const MACHINE: &str = "203.0.113.2";
pub const MACHINE_V6: &str = "2001:db8::2";

pub fn sh(script: &str) -> String {
    let output =
        Command::new("sh").args(["-ec", &format!("PATH=$PATH:/usr/sbin\n{script}")]).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

pub fn new_namespace() -> OwnedFd {
    let create = || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        sh("ip link set lo up; echo 0 >/proc/sys/net/ipv4/ip_forward
            echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad");
        File::open("/proc/thread-self/ns/net").unwrap().into()
    };
    thread::spawn(create).join().unwrap()
}

pub fn path_of(namespace: &OwnedFd) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd())
}

pub fn inside<T: Send>(namespace: &OwnedFd, work: impl FnOnce() -> T + Send) -> T {
    let enter = || {
        setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
        work()
    };
    thread::scope(|scope| scope.spawn(enter).join().unwrap())
}

/// Runs a test on the machine, and gives it the namespace of the outside, which serves "outside" on port 80.
pub fn on_machine(test: impl FnOnce(&OwnedFd) + Send) {
    if holdfast_test_support::lacks_root() {
        return;
    }
    let outside = new_namespace();
    inside(&new_namespace(), || {
        sh(&format!("ip link add eth0 up type veth peer name eth0 netns {}", path_of(&outside)));
        inside(&outside, || {
            sh("ip link set eth0 up
                for ip in 203.0.113.1/24 2001:db8::1/64; do ip address add $ip dev eth0; done
                for ip in 10.0.0.1 10.0.0.2 fd00::1; do ip address add $ip dev lo; done");
            serve(80, "outside");
        });
        sh(&format!(
            "for ip in {MACHINE}/24 {MACHINE_V6}/64; do ip address add $ip dev eth0; done
            for ip in 203.0.113.1 2001:db8::1; do ip route add default via $ip; done"
        ));
        sh("echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter");
        test(&outside);
    });
}

pub fn config(id: u32, ip: &str) -> NetworkConfig {
    NetworkConfig {
        id,
        ip: ip.parse().unwrap(),
        allow_inbound: Vec::new(),
        subnet: None,
        backends: BackendKind::Processes,
        run: Command::output,
    }
}

/// Sends each client this name.
pub fn serve(port: u16, name: &'static str) {
    let listener = TcpListener::bind(("::", port)).unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.write_all(name.as_bytes());
        }
    });
}

/// Returns the name of the server at this address, or "refused".
pub fn visit(address: impl ToString) -> String {
    let address: SocketAddr = address.to_string().parse().unwrap();
    let mut name = String::new();
    match TcpStream::connect_timeout(&address, TIMEOUT)
        .and_then(|mut stream| stream.read_to_string(&mut name))
    {
        Ok(_) => name,
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => "refused".to_owned(),
        Err(error) => error.to_string(),
    }
}

pub fn visit_from(namespace: &OwnedFd, address: impl ToString + Send) -> String {
    inside(namespace, || visit(address))
}

/// Attaches a backend that serves its name.
pub fn start(
    network: &Network,
    address: &str,
    name: &'static str,
    outbound: &Outbound,
) -> (Attachment, OwnedFd) {
    let (attachment, namespace) = network.attach(address.parse().unwrap(), 8080, outbound).unwrap();
    inside(&namespace, || serve(8080, name));
    (attachment, namespace)
}

pub fn router_of(network: &Network) -> OwnedFd {
    network.router().try_clone_to_owned().unwrap()
}

#[track_caller]
pub fn wait_until(mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < TIMEOUT, "timed out");
        thread::sleep(Duration::from_millis(100));
    }
}
