//! The directory of a backend as a starting drone finds it, and what the drone then decides.

use crate::Seeds;
use crate::drone_socket::Drone;
use crate::fixtures::files;
use holdfast_agent::{Boot, Content, Found, Input, Record, judge};

/// Puts a checksum that fits at the end of the first line.
fn sealed(file: &[u8]) -> Option<Vec<u8>> {
    let (head, json) = std::str::from_utf8(file).ok()?.split_once('\n')?;
    let (head, _) = head.rsplit_once(' ')?;
    let checksum = crc32fast::hash(json.strip_suffix('\n')?.as_bytes());
    Some(format!("{head} {checksum:08x}\n{json}").into_bytes())
}

/// The input holds the journal, the note of an end and the guard's outcome, separated by NUL.
pub fn run(input: &[u8]) -> bool {
    let mut files = input.split(|byte| *byte == 0);
    let journal = files.next().unwrap_or_default();
    let _ = Record::decode(journal);
    let journal = sealed(journal).unwrap_or_default();
    let Ok(record) = Record::decode(&journal) else { return false };
    assert_eq!(Record::decode(&record.encode().unwrap()).as_ref(), Ok(&record));
    let end = files.next().and_then(sealed).map_or(Content::None, Content::Bytes);
    let outcome = files.next().map_or(Content::None, |bytes| Content::Bytes(bytes.to_vec()));
    let found = Found { journal: Content::Bytes(journal), guarded: outcome == Content::None, outcome, end };
    let boot = Boot { id: record.boot_id, data_id: record.data_id.unwrap_or_default() };
    let judged = Some(Box::new(judge(&record.backend, &found, &boot)));
    let mut drone = Drone::start(boot.id, vec![record.backend.clone()]);
    drone.step(Input::Looked { backend: record.backend, judged });
    drone.wake();
    true
}

pub fn seeds() -> Seeds {
    let (mut seeds, end) = (files("*/journal"), files("*/end").remove(0));
    let ending = [seeds[0].clone(), end].join(&0);
    seeds.extend(files("*/outcome").into_iter().map(|outcome| [ending.clone(), outcome].join(&0)));
    seeds.push(ending);
    seeds
}
