//! What clients and proxies send to a controller.

use crate::Seeds;
use crate::fixtures::lines;
use holdfast_api::access_tokens::CreateAccessToken;
use holdfast_api::http::*;
use holdfast_api::lock::{AcquireLock, HeldLock};
use holdfast_api::message::read;
use holdfast_api::proxy::{MessageFromDns, MessageFromProxy, MessageToProxy, ProxyHandshake};
use holdfast_api::watch::KeyPosition;
use holdfast_api::{ControllerUrl, LeaseConfig, names};
use holdfast_controller::fuzzed::{parse_object, read_token, seal_position, unseal_position};

const SECRET: [u8; 32] = [7; 32];

/// A drone must be able to read what the controller has accepted.
fn connect(request: ConnectRequest) -> bool {
    let is_accepted = request.check().is_ok();
    if let Some(config) = request.spawn_config.filter(|_| is_accepted) {
        let sent = config.run_options().with(config.executable);
        Executable::parse(&sent).unwrap();
        RunOptions::of(&sent).unwrap();
    }
    is_accepted
}

/// The input is the last part of a path, a space, and the body.
pub fn body(input: &[u8]) -> bool {
    let mut parts = input.splitn(2, |byte| *byte == b' ');
    let (Some(path), Some(body)) = (parts.next(), parts.next()) else { return false };
    match path {
        b"acquire" => parse_object::<AcquireLock>(body).is_ok_and(|lock| lock.key().is_ok()),
        b"renew" => parse_object::<HeldLock>(body).is_ok(),
        b"allow-renewal" => parse_object::<KeyName>(body).is_ok(),
        b"revoke" => parse_object::<RevokeRequest>(body).is_ok(),
        b"drain" => parse_object::<DrainRequest>(body).is_ok_and(|drain| drain.check().is_ok()),
        b"lost" => parse_object::<LostRequest>(body).is_ok(),
        b"tokens" => parse_object::<CreateAccessToken>(body).is_ok_and(|token| token.check().is_ok()),
        b"init" => {
            parse_object::<InitCluster>(body).is_ok_and(|init| init.lease.unwrap_or_default().check().is_ok())
        }
        b"members" => parse_object::<SetMember>(body).is_ok(),
        b"transfer-leader" => parse_object::<TransferLeader>(body).is_ok(),
        b"format-level" => parse_object::<FormatLevel>(body).is_ok(),
        b"checksum" => parse_object::<Checksum>(body).is_ok_and(|checksum| checksum.number().is_ok()),
        _ => parse_object(body).is_ok_and(connect),
    }
}

pub fn bodies() -> Seeds {
    lines(include_str!("../seeds/http-bodies.txt"))
}

/// Texts in paths, queries, headers and fields that have a grammar of their own.
pub fn text(input: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(input) else { return false };
    let position = text.parse::<KeyPosition>();
    position.inspect(|position| assert_eq!(position.to_string().parse().ok(), Some(*position))).is_ok()
        | read_token(&SECRET, text).is_some()
        | unseal_position(&SECRET, text).is_some()
        | text.parse::<LeaseConfig>().is_ok()
        | ControllerUrl::parse_socket("url", text).is_ok()
        | names::check_cluster("cluster", text).is_ok()
        | holdfast_tables::row_keys::split_action_id(text).is_some()
}

pub fn texts() -> Seeds {
    let (cursor, lease) =
        (seal_position(&SECRET, "room").unwrap(), "renew=30s,soft=40000ms,hard=50s,expiry=1m");
    [&cursor, lease, "78.1", "s.ba-1.secret", "https://token@[::1]:7101", "c.example:9090", "ak-5-0"]
        .map(Vec::from)
        .into()
}

pub fn proxy_message(input: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(input) else { return false };
    read::<ProxyHandshake>(text).is_ok()
        | read::<MessageFromProxy>(text).is_ok()
        | read::<MessageToProxy>(text).is_ok()
        | read::<MessageFromDns>(text).is_ok()
}

pub fn proxy_messages() -> Seeds {
    lines(include_str!("../seeds/proxy.jsonl"))
}
