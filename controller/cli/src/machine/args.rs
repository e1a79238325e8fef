//! The flags that several commands have to describe this machine.

use clap::Args;
use holdfast_api::FieldError;
use holdfast_api::machine::{MachineRole, check_machine_name};
use holdfast_api::machines::check_address;
use holdfast_settings::{checked, listen_addr};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct DirArgs {
    /// For trials: keep settings and data in this directory, run as the current user, and do not use systemd
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
}

/// What `init` and `join` ask about this machine.
#[derive(Debug, Args)]
pub(crate) struct MachineArgs {
    /// IP address at which the other machines reach this one; by default the one that it uses to reach them
    #[arg(long, value_name = "IP", value_parser = address)]
    pub(crate) address: Option<IpAddr>,
    /// Name of this machine; by default its host name. Its drone is called dr-NAME
    #[arg(long, value_parser = checked("name", check_machine_name))]
    pub(crate) name: Option<String>,
    /// Programs to run here: controller, drone, proxy. By default all, or only a drone if the join token admits no more controllers
    #[arg(long, value_name = "ROLE,...", value_delimiter = ',')]
    pub(crate) roles: Vec<MachineRole>,
    /// Whether the drone runs backends as processes or as containers
    #[arg(long, value_name = "process|docker", default_value = "process", value_parser = ["process", "docker"], hide_possible_values = true)]
    pub(crate) runtime: String,
    /// Address on which the proxy serves HTTPS
    #[arg(long, value_name = "HOST:PORT", default_value = "0.0.0.0:443", value_parser = listen_addr("proxy-listen"))]
    pub(crate) proxy_listen: SocketAddr,
    #[command(flatten)]
    pub(crate) place: DirArgs,
}

fn address(text: &str) -> Result<IpAddr, FieldError> {
    let address = text.trim().trim_matches(['[', ']']).parse();
    let address =
        address.map_err(|_| FieldError::new("address", format!("must be an IP address, got {text:?}")))?;
    check_address(address).map(|()| address)
}
