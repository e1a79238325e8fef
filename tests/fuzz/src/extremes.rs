//! Deep, wide and long inputs, which stay small in the corpus.
//!
//! In any input, `<<N*text>>` stands for N copies of the text, in which `#` is the number of the copy. So the
//! fuzzer can move a repetition anywhere, and change what it repeats.

use crate::{archives, saves};

/// Repetitions end at this size. No message of a socket is larger.
const STRETCHED_BYTES_MAX: usize = 2 << 20;
/// A repetition has at most so many bytes between its marks.
const REPETITION_BYTES_MAX: usize = 256;

/// Expands the repetitions.
pub fn stretch(mut input: &[u8]) -> Vec<u8> {
    let mut stretched = Vec::new();
    while let Some((&byte, after_byte)) = input.split_first() {
        let Some((count, text, rest)) = repetition(input) else {
            stretched.push(byte);
            input = after_byte;
            continue;
        };
        let parts: Vec<&[u8]> = text.split(|byte| *byte == b'#').collect();
        for number in 0..count {
            if text.is_empty() || stretched.len() >= STRETCHED_BYTES_MAX {
                break;
            }
            stretched.extend(parts.join(number.to_string().as_bytes()));
        }
        input = rest;
    }
    stretched
}

/// The count and the text of the repetition with which `input` begins, and what follows it.
fn repetition(input: &[u8]) -> Option<(usize, &[u8], &[u8])> {
    let input = input.strip_prefix(b"<<")?;
    let end = input.windows(2).take(REPETITION_BYTES_MAX).position(|pair| pair == b">>")?;
    let star = input[..end].iter().position(|byte| *byte == b'*')?;
    let count = str::from_utf8(&input[..star]).ok()?.parse().ok()?;
    Some((count, &input[star + 1..end], &input[end + 2..]))
}

/// The inputs for a target, each with whether it is accepted.
pub fn of(target: &str) -> Vec<(Vec<u8>, bool)> {
    let texts: &[(&str, bool)] = match target {
        "archives" => return archives::extremes(),
        "saves" => return saves::extremes(),
        "dns-queries" => return dns_queries(),
        "to-drone" => return sessions(),
        "from-drone" => FROM_DRONE,
        "proxy-socket" => PROXY_SOCKET,
        "guard-messages" => GUARD_MESSAGES,
        "engine-answers" => ENGINE_ANSWERS,
        "backend-socket" => BACKEND_SOCKET,
        "patterns" => PATTERNS,
        "proxy-requests" => PROXY_REQUESTS,
        "proxy-responses" => PROXY_RESPONSES,
        _ => &[],
    };
    texts.iter().map(|(text, is_accepted)| (with_values(text), *is_accepted)).collect()
}

/// Replaces the words that stand for JSON values.
fn with_values(text: &str) -> Vec<u8> {
    text.replace("DEEP", r#"<<50000*[{"a":>>1<<50000*}]>>"#)
        .replace("WIDE", r#"{<<50000*"a#":"b",>>"a":"b"}"#)
        .replace("LONG", r#""<<50000*0123456789>>""#)
        .into()
}

/// An unknown field is skipped without recursion, whatever its depth.
const FROM_DRONE: &[(&str, bool)] = &[
    ("DEEP", false),
    (r#"{"Heartbeat":{"local_time":1,"later":DEEP}}"#, true),
    (r#"{"Heartbeat":{"local_time":1,"later":WIDE}}"#, true),
    (r#"{"BackendMetrics":{"backend_id":"ba-1","mem_used":DEEP}}"#, false),
    (
        r#"{"BackendEvent":{"event_id":1,"backend_id":"ba-1","state":{"later":DEEP,"status":"starting"},"timestamp":1}}"#,
        false,
    ),
    (
        r#"{"RenewKeys":{"local_time":1,"keys":[<<20000*{"backend":"ba-#","token":7},>>{"backend":"ba","token":7}]}}"#,
        false,
    ),
    (r#"{"version":{"version":"0.1.0","git_hash":"abc"},"name":"dr-a","labels":WIDE}"#, false),
    (r#"{"version":{"version":"0.1.0","git_hash":"abc"},"name":LONG}"#, false),
];

const PROXY_SOCKET: &[(&str, bool)] = &[
    ("DEEP", false),
    (r#"{"RouteInfoRequest":{"token":LONG,"later":DEEP}}"#, true),
    (r#"{"Close":[<<20000*{"backend":"ba-#","issued_index":7},>>{"backend":"ba","issued_index":7}]}"#, true),
    (
        r#"{"RouteInfoResponse":{"token":"t","route_info":{"backend_id":"ba-1","address":"10.0.0.1:80","secret_token":"s","cluster":"c","user":"u","user_data":DEEP,"subdomain":"s"}}}"#,
        false,
    ),
    (
        r#"{"RouteInfoResponse":{"token":"t","route_info":{"backend_id":"ba-1","address":"10.0.0.1:80","secret_token":"s","cluster":"c","user":"u","user_data":WIDE,"subdomain":"s"}}}"#,
        true,
    ),
];

const GUARD_MESSAGES: &[(&str, bool)] = &[
    ("DEEP", false),
    (r#"{"started":{"pid":1,"later":DEEP}}"#, true),
    (r#"{"uncontained":{"problem":LONG}}"#, true),
    (
        r#"{"command":[LONG],"env":WIDE,"cwd":"/d","containment":"required","update":{"soft_boot_ms":1,"hard_boot_ms":2}}"#,
        true,
    ),
];

const ENGINE_ANSWERS: &[(&str, bool)] = &[
    ("<<50000*HTTP/1.1 100 Continue\r\n\r\n>>", false),
    ("HTTP/1.1 200 OK\r\n<<50000*a#: b\r\n>>\r\n", false),
    ("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n<<200000*1\r\na\r\n>>0\r\n\r\n", true),
    ("HTTP/1.1 500 Error\r\n\r\n{\"message\":DEEP}", true),
];

/// Larger than the server lets through.
const BACKEND_SOCKET: &[(&str, bool)] = &[
    (r#"PUT /awake {"seconds":DEEP}"#, false),
    (r#"PUT /awake {"seconds":LONG}"#, false),
    (r#"PUT /awake {"seconds":1<<50000*0>>}"#, false),
    (r#"PUT /alarm {"at":LONG}"#, false),
    ("PUT /alarm {LONG:1}", false),
    ("POST /save WIDE", false),
    ("GET /alarm?<<5000*wait&>> ", true),
    ("GET /self?<<50000*a>> ", false),
    ("GET <<5000*/self>> ", false),
];

const PATTERNS: &[(&str, bool)] = &[
    ("<<120*{>>a<<120*}>>", false),
    ("<<50000*{>>", false),
    ("<<16*{a,b}*{c,d}*{e,f}*{g,h}*{i,j}*{k,l}*{m,n}*{o,p}*{q,r}*{s,t}*#\n>>", true),
    ("<<50*a*/**>>", true),
    ("<<128*a#*\n>>", true),
    ("<<50000*a#*\n>>", false),
];

const PROXY_REQUESTS: &[(&str, bool)] = &[
    ("/token<<5000*/a>><<5000*/%2e%2e>>\nhost: a", true),
    ("/token<<5000*/a>><<5001*/%2e%2e>>/..\nhost: a", false),
    ("/token/\nhost: <<60000*a>>", false),
    ("/?<<5000*a#=b&>>holdfast-token=t", true),
    ("/\nsec-fetch-site: none\ncookie: <<5000*a#=b; >>__Host-holdfast=t", true),
    (
        "/token/\nhost: a\nconnection: <<5000*a#, >>upgrade\nupgrade: <<5000*a,>>\nreferer: //a<<60000*/>>",
        true,
    ),
];

const PROXY_RESPONSES: &[(&str, bool)] = &[
    ("link: <<10000*</a#>, >>", true),
    ("link: <<5000*<https://apps.example/>, >>", true),
    ("set-cookie: a=b<<10000*; Path=/a>>", true),
    ("location: //apps.example<<30000*/a>>", true),
    ("<<99*set-cookie: __Host-holdfast=#\n>>", true),
];

/// A backend starts, and then one message follows.
fn sessions() -> Vec<(Vec<u8>, bool)> {
    let (start, _) = include_str!("../seeds/to-drone.jsonl").split_once("\n\n").unwrap();
    let spawn = start.lines().last().unwrap().replace("ba-1", "ba-2").replace("k1", "k2");
    let spawn_with =
        |fields: &str| spawn.replace(r#""command":["true"]"#, &format!(r#""command":["true"],{fields}"#));
    let renewals = r#"{"RenewKeysResponse":{"keys":[<<20000*{"backend":"ba-#","refused":"not_holder"},>>{"backend":"ba"}]}}"#;
    let messages = [
        (spawn_with(r#""later":DEEP"#), false),
        (spawn_with(r#""later":<<100*[>><<100*]>>"#), true),
        (spawn_with(r#""env":WIDE,"cwd":LONG"#), true),
        (spawn_with(r#""resource_limits":WIDE"#), true),
        (spawn.replace(r#""ba-2""#, "LONG"), true),
        (r#"{"AckEvent":{"event_id":1,"later":DEEP}}"#.to_owned(), true),
        (renewals.to_owned(), true),
    ];
    messages.map(|(message, is_accepted)| (with_values(&format!("{start}\n\n{message}")), is_accepted)).into()
}

fn dns_queries() -> Vec<(Vec<u8>, bool)> {
    let query = |questions: u8, rest: &[u8]| [&[0, 1, 0, 0, 0, questions, 0, 0, 0, 0, 0, 0], rest].concat();
    let chain = (0..200u16).flat_map(|number| {
        let earlier = if number == 0 { 12 } else { 11 + 6 * number };
        [(0xc000 | earlier).to_be_bytes(), [0, 16], [0, 1]].concat()
    });
    vec![
        (query(1, b"<<120*\x01a>>\0\0\x10\0\x01"), true),
        (query(1, b"<<700*\x01a>>\0\0\x10\0\x01"), false),
        // A name that points to itself, and names that each point to the one before.
        (query(1, b"\xc0\x0c\0\x10\0\x01"), false),
        (query(201, &[0, 0, 16, 0, 1].into_iter().chain(chain).collect::<Vec<u8>>()), true),
    ]
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_whole_repetition_is_expanded() {
        assert_eq!(super::stretch(b"<<<3*a#,>>b<<2*>><<x*a>><<2*a"), b"<a0,a1,a2,b<<x*a>><<2*a");
    }
}
