//! Port 53: the authoritative responses for `_acme-challenge.DOMAIN`. All other names are refused.

use hickory_proto::op::{
    DEFAULT_MAX_PAYLOAD_LEN, Edns, Message, MessageType, Metadata, OpCode, ResponseCode,
};
use hickory_proto::rr::rdata::{NS, SOA, TXT};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use holdfast_api::certificates_socket::ChallengeZone;

/// The TTL of all records. It is minimal, so that resolvers cache no answer from before a certificate order.
const TTL_S: u32 = 1;
/// The SOA's timers for secondary servers, of which there are none.
const SECONDARY_TIMER_S: i32 = 3_600;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// Responds to a DNS query. `hosts` are the cluster's name and aliases. Other messages are ignored, to
/// prevent loops between servers.
pub(crate) fn respond(
    bytes: &[u8],
    by: Transport,
    hosts: &[String],
    zones: &[ChallengeZone],
) -> Option<Vec<u8>> {
    let request =
        Message::from_vec(bytes).ok().filter(|it| it.metadata.message_type == MessageType::Query)?;
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata = Metadata::response_from_request(&request.metadata);
    if request.edns.is_some() {
        response.edns.insert(Edns::new()).set_max_payload(DEFAULT_MAX_PAYLOAD_LEN);
    }
    response.metadata.response_code =
        fill(&mut response, &request, hosts, zones).unwrap_or(ResponseCode::ServFail);
    let whole = response.to_vec().ok()?;
    let udp_bytes_max = usize::from(request.max_payload().min(DEFAULT_MAX_PAYLOAD_LEN));
    if by == Transport::Udp && whole.len() > udp_bytes_max {
        return response.truncate().to_vec().ok();
    }
    Some(whole)
}

/// Adds the answer records to `response`. Returns `None` if a name of the cluster is not a valid DNS name.
fn fill(
    response: &mut Message,
    request: &Message,
    hosts: &[String],
    zones: &[ChallengeZone],
) -> Option<ResponseCode> {
    let [query] = request.queries.as_slice() else { return Some(ResponseCode::FormErr) };
    // Echo the query unchanged, since resolvers randomise the name's case and expect it back.
    response.add_query(query.clone());
    if request.metadata.op_code != OpCode::Query {
        return Some(ResponseCode::NotImp);
    }
    if request.version() > 0 {
        return Some(ResponseCode::BADVERS);
    }
    if query.query_class != DNSClass::IN || matches!(query.query_type, RecordType::AXFR | RecordType::IXFR) {
        return Some(ResponseCode::Refused);
    }
    let name = |text: String| Name::from_ascii(text).ok();
    let mut apexes =
        zones.iter().filter_map(|zone| Some((name(format!("_acme-challenge.{}.", zone.domain))?, zone)));
    let Some((apex, zone)) = apexes.find(|(apex, _)| apex.zone_of(&query.name)) else {
        return Some(ResponseCode::Refused);
    };
    // Prefer a name server in the zone's own domain, since the cluster's former domains may not resolve.
    let is_in_domain = |host: &&String| host.split_once('.').is_some_and(|(_, it)| it == zone.domain);
    let server = hosts.iter().find(is_in_domain).or(hosts.first())?;
    let server = name(format!("{server}."))?;
    // Put `holdfast` in the SOA contact, by which a controller recognises its own cluster's DNS zone.
    let contact = name(format!("holdfast.{}.", zone.domain))?;
    let timer = SECONDARY_TIMER_S;
    let soa = RData::SOA(SOA::new(server.clone(), contact, 1, timer, timer, timer, TTL_S));
    let exists = query.name == apex;
    let found = match query.query_type {
        _ if !exists => Vec::new(),
        RecordType::TXT => {
            zone.txt.iter().filter_map(|value| TXT::try_from(value.clone()).ok()).map(RData::TXT).collect()
        }
        RecordType::NS => vec![RData::NS(NS(server))],
        RecordType::SOA | RecordType::ANY => vec![soa.clone()],
        _ => Vec::new(),
    };
    if found.is_empty() {
        response.add_authority(Record::from_rdata(apex, TTL_S, soa));
    }
    response.add_answers(found.into_iter().map(|data| Record::from_rdata(query.name.clone(), TTL_S, data)));
    response.metadata.authoritative = true;
    Some(if exists { ResponseCode::NoError } else { ResponseCode::NXDomain })
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::op::Query;

    const APEX: &str = "_aCmE-challenge.A.tEst.";

    fn query(name: &str, kind: RecordType) -> Message {
        let mut message = Message::query();
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        message
    }

    fn exchange(request: &Message, by: Transport, txt: &[&str]) -> Message {
        let zone =
            ChallengeZone { domain: "a.test".into(), txt: txt.iter().map(|it| (*it).to_owned()).collect() };
        let hosts = ["connect.old.test", "connect.a.test"].map(str::to_owned);
        let bytes = respond(&request.to_vec().unwrap(), by, &hosts, &[zone]).unwrap();
        Message::from_vec(&bytes).unwrap()
    }

    #[test]
    fn only_the_challenge_zone_is_served_and_the_case_of_the_name_is_kept() {
        use ResponseCode::{NXDomain, NoError, Refused};
        for (name, kind, code, records) in [
            (APEX, RecordType::TXT, NoError, "one,two"),
            (APEX, RecordType::NS, NoError, "connect.a.test."),
            (APEX, RecordType::SOA, NoError, "connect.a.test. holdfast.a.test. 1 3600 3600 3600 1"),
            (APEX, RecordType::CAA, NoError, ""),
            (APEX, RecordType::AXFR, Refused, ""),
            ("x._acme-challenge.a.test.", RecordType::TXT, NXDomain, ""),
            ("_acme-challenge.b.test.", RecordType::TXT, Refused, ""),
            ("a.test.", RecordType::A, Refused, ""),
        ] {
            let request = query(name, kind);
            let response = exchange(&request, Transport::Udp, &["one", "two"]);
            let found: Vec<_> = response.answers.iter().map(|record| record.data.to_string()).collect();
            assert_eq!((response.response_code, found.join(",").as_str()), (code, records), "{name} {kind}");
            assert_eq!((response.id, response.queries[0].name.to_ascii().as_str()), (request.id, name));
            assert_eq!(response.authoritative, code != Refused);
            assert_eq!(response.authorities.len(), usize::from(code != Refused && found.is_empty()));
        }
    }

    #[test]
    fn a_long_response_needs_edns_or_tcp() {
        let long = "x".repeat(255);
        let mut request = query(APEX, RecordType::TXT);
        assert!(exchange(&request, Transport::Udp, &[&long, &long]).truncation);
        assert_eq!(exchange(&request, Transport::Tcp, &[&long, &long]).answers.len(), 2);
        request.edns.insert(Edns::new()).set_max_payload(4_096);
        let response = exchange(&request, Transport::Udp, &[&long, &long]);
        assert!(response.edns.is_some() && response.answers.len() == 2);
    }

    #[test]
    fn a_response_or_a_damaged_query_gets_no_response() {
        let request = query(APEX, RecordType::TXT);
        let whole = request.to_vec().unwrap();
        let response = request.into_response().to_vec().unwrap();
        for bytes in (0..whole.len()).map(|end| &whole[..end]).chain([response.as_slice()]) {
            assert_eq!(respond(bytes, Transport::Udp, &[], &[]), None);
        }
        assert_eq!(exchange(&Message::query(), Transport::Udp, &[]).response_code, ResponseCode::FormErr);
    }
}
