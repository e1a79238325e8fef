//! The few messages of etcd's API that the benchmark needs, with the field numbers of etcd's `rpc.proto`.

use prost::Message;

#[derive(Clone, PartialEq, Message)]
pub struct LeaseGrantRequest {
    /// Time to live, in seconds.
    #[prost(int64, tag = "1")]
    pub ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct LeaseGrantResponse {
    /// The lease; 0 if none was granted.
    #[prost(int64, tag = "2")]
    pub id: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct LeaseKeepAliveRequest {
    #[prost(int64, tag = "1")]
    pub id: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct LeaseKeepAliveResponse {
    #[prost(int64, tag = "2")]
    pub id: i64,
    /// Time to live, in seconds; 0 if the lease has ended.
    #[prost(int64, tag = "3")]
    pub ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Compare {
    /// 0: equal.
    #[prost(int32, tag = "1")]
    pub result: i32,
    /// 1: the revision at which the key was created.
    #[prost(int32, tag = "2")]
    pub target: i32,
    #[prost(string, tag = "3")]
    pub key: String,
    /// Part of a `oneof`, so a 0 is sent too.
    #[prost(int64, optional, tag = "5")]
    pub create_revision: Option<i64>,
}

#[derive(Clone, PartialEq, Message)]
pub struct PutRequest {
    #[prost(string, tag = "1")]
    pub key: String,
    #[prost(int64, tag = "3")]
    pub lease: i64,
}

/// A read. It is linearizable, because the field `serializable` is not sent.
#[derive(Clone, PartialEq, Message)]
pub struct RangeRequest {
    #[prost(string, tag = "1")]
    pub key: String,
    /// The first key after the range; empty to read `key` alone.
    #[prost(string, tag = "2")]
    pub range_end: String,
    #[prost(int64, tag = "3")]
    pub limit: i64,
    /// 1: ascending.
    #[prost(int32, tag = "5")]
    pub sort_order: i32,
    /// 2: by the revision at which a key was created.
    #[prost(int32, tag = "6")]
    pub sort_target: i32,
}

#[derive(Clone, PartialEq, Message)]
pub struct KeyValue {
    #[prost(string, tag = "1")]
    pub key: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    pub kvs: Vec<KeyValue>,
}

/// A `oneof`: exactly one field is set.
#[derive(Clone, PartialEq, Message)]
pub struct RequestOp {
    #[prost(message, optional, tag = "1")]
    pub request_range: Option<RangeRequest>,
    #[prost(message, optional, tag = "2")]
    pub request_put: Option<PutRequest>,
}

#[derive(Clone, PartialEq, Message)]
pub struct ResponseOp {
    #[prost(message, optional, tag = "1")]
    pub response_range: Option<RangeResponse>,
}

#[derive(Clone, PartialEq, Message)]
pub struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    pub compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    pub success: Vec<RequestOp>,
    #[prost(message, repeated, tag = "3")]
    pub failure: Vec<RequestOp>,
}

#[derive(Clone, PartialEq, Message)]
pub struct TxnResponse {
    #[prost(bool, tag = "2")]
    pub succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    pub responses: Vec<ResponseOp>,
}

#[derive(Clone, PartialEq, Message)]
pub struct StatusRequest {}

#[derive(Clone, PartialEq, Message)]
pub struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    pub member_id: u64,
}

#[derive(Clone, PartialEq, Message)]
pub struct StatusResponse {
    /// The member that answers.
    #[prost(message, optional, tag = "1")]
    pub header: Option<ResponseHeader>,
    /// The member that it takes for the leader; 0 if there is none.
    #[prost(uint64, tag = "4")]
    pub leader: u64,
}

/// Returns the key with which a session queues for the lock `name`.
pub fn lock_key(name: &str, lease: i64) -> String {
    format!("{name}/{lease:x}")
}

/// Reads one key.
pub fn get(key: String) -> RangeRequest {
    RangeRequest { key, ..RangeRequest::default() }
}

/// Queues a session for the lock `name` unless it is queued already, and reads the oldest key of the queue, which is the owner's.
pub fn lock(name: &str, lease: i64) -> TxnRequest {
    let key = lock_key(name, lease);
    let read = |range: RangeRequest| RequestOp { request_range: Some(range), request_put: None };
    let put = RequestOp { request_range: None, request_put: Some(PutRequest { key: key.clone(), lease }) };
    // '0' is the character after '/'.
    let (first, range_end) = (format!("{name}/"), format!("{name}0"));
    let oldest = read(RangeRequest { key: first, range_end, limit: 1, sort_order: 1, sort_target: 2 });
    TxnRequest {
        compare: vec![Compare { result: 0, target: 1, key: key.clone(), create_revision: Some(0) }],
        success: vec![put, oldest.clone()],
        failure: vec![read(get(key)), oldest],
    }
}

/// Returns the owner's key from the response to [`lock`].
pub fn owner(response: &TxnResponse) -> Option<&str> {
    Some(response.responses.last()?.response_range.as_ref()?.kvs.first()?.key.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_one_transaction_with_the_bytes_of_the_specification() {
        let oldest: &[u8] = b"\x0a\x0e\x0a\x02k/\x12\x02k0\x18\x01\x28\x01\x30\x02";
        let expected: [&[u8]; 7] = [
            b"\x0a\x09\x10\x01\x1a\x03k/5\x28\x00",
            b"\x12\x09\x12\x07\x0a\x03k/5\x18\x05",
            b"\x12\x10",
            oldest,
            b"\x1a\x07\x0a\x05\x0a\x03k/5",
            b"\x1a\x10",
            oldest,
        ];
        assert_eq!(lock("k", 5).encode_to_vec(), expected.concat());
    }

    #[test]
    fn the_owner_is_read_from_the_last_response() {
        let bytes: &[u8] = b"\x10\x01\x1a\x02\x12\x00\x1a\x09\x0a\x07\x12\x05\x0a\x03k/5";
        assert_eq!(owner(&TxnResponse::decode(bytes).unwrap()), Some("k/5"));
        assert_eq!(owner(&TxnResponse::default()), None);
    }
}
