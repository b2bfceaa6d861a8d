//! Encoding of requests and decoding of responses. `docs/reference/protocol.md` specifies the format.

pub(crate) mod curve;
pub(crate) mod zmtp;

use rmpv::decode::read_value_with_max_depth;
use rmpv::encode::write_value;
use rmpv::Value;

use crate::consistency::Consistency;
use crate::error::{Error, ErrorResponse, Result};

const PROTOCOL_VERSION: u64 = 1;

// The defaults of a node's settings `max_request_bytes` and `max_txn_ops`, and the limits of a node that reports none.
pub(crate) const DEFAULT_MAX_REQUEST_BYTES: usize = 1_572_864;
pub(crate) const DEFAULT_MAX_TXN_OPS: usize = 128;

// Limits that every node enforces.
pub(crate) const MAX_REQUEST_BYTES: usize = 32 << 20;
pub(crate) const MAX_TXN_OPERATIONS: usize = 10_000;
pub(crate) const MAX_FRAME_REQUESTS: usize = 1_000;
pub(crate) const MAX_FRAME_BYTES: usize = 1 << 20;
/// A session spans fewer serials than this.
pub(crate) const SERIAL_WINDOW_SIZE: usize = 4_096;

/// The nesting limit for decoding, which prevents a stack overflow. Each array level counts twice.
const MAX_NESTING_DEPTH: usize = 64;
/// A typical request needs at most this many bytes besides its key and value.
const REQUEST_OVERHEAD_BYTES: usize = 96;

/// The arguments of an operation.
pub(crate) type Arguments = Vec<Value>;

/// The request header: the fields that precede the arguments.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Header {
    pub id: u64,
    pub timeout_ms: u64,
    pub consistency: Consistency,
    /// The cluster ID and the highest revision seen.
    pub min_revision: Option<(u64, u64)>,
    /// The client ID, serial and low water that deduplicate a write.
    pub session: Option<(u64, u64, u64)>,
}

impl Header {
    /// Creates the header of a request outside the session. A timeout of 0 is omitted.
    pub fn new(id: u64, timeout_ms: u64, consistency: Consistency) -> Header {
        Header {
            id,
            timeout_ms,
            consistency,
            ..Header::default()
        }
    }
}

/// Encodes a request.
pub(crate) fn encode(op: &str, header: &Header, arguments: &[Value]) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(REQUEST_OVERHEAD_BYTES + payload_bytes(arguments));
    let min_revision = header
        .min_revision
        .map(|(cluster_id, revision)| Value::Array(vec![cluster_id.into(), revision.into()]));
    let fields = [
        PROTOCOL_VERSION.into(),
        op.into(),
        header.id.into(),
        nil_or((header.timeout_ms > 0).then_some(header.timeout_ms)),
        header.consistency.name().into(),
        nil_or(min_revision),
        nil_or(header.session.map(|(client_id, _, _)| client_id)),
        nil_or(header.session.map(|(_, serial, _)| serial)),
        nil_or(header.session.map(|(_, _, low_water)| low_water)),
    ];

    let field_count = u32::try_from(fields.len() + arguments.len()).expect("a request has few arguments");
    rmp::encode::write_array_len(&mut buffer, field_count).expect("writing to a Vec cannot fail");
    for field in fields.iter().chain(arguments) {
        write_value(&mut buffer, field).expect("writing to a Vec cannot fail");
    }
    buffer
}

/// The total size of the string and binary arguments, excluding nested ones.
pub(crate) fn payload_bytes(arguments: &[Value]) -> usize {
    arguments.iter().filter_map(Value::as_slice).map(<[u8]>::len).sum()
}

/// The arguments of an empty range read, which needs no permission. The response carries the current revision and
/// confirms that the node serves reads.
pub(crate) fn empty_range_arguments() -> Arguments {
    let prefix = Value::from("");
    let limit = Value::Nil;
    let page_token = Value::Nil;
    let revision = Value::Nil;
    let keys_only = Value::from(false);
    let count_only = Value::from(false);
    let reverse = Value::from(false);
    let start = Value::from("");
    let end = Value::from("");
    vec![
        prefix, limit, page_token, revision, keys_only, count_only, reverse, start, end,
    ]
}

/// Encodes an optional argument, using nil for `None`.
pub(crate) fn nil_or(value: Option<impl Into<Value>>) -> Value {
    value.map_or(Value::Nil, Into::into)
}

/// A response from a node, or one message of a stream.
#[derive(Debug)]
pub(crate) struct Response {
    pub id: u64,
    pub cluster_id: u64,
    /// The revision of the store at the time of the response.
    pub revision: u64,
    pub result: std::result::Result<Fields, ErrorResponse>,
    /// The encoded size in bytes.
    pub size: usize,
}

/// The bytes are not a valid response, so the peer is not a danube-raft node.
#[derive(Debug)]
pub(crate) struct MalformedResponse;

impl Response {
    /// Decodes the next response and advances `frame` past it.
    pub fn decode(frame: &mut &[u8]) -> std::result::Result<Response, MalformedResponse> {
        let initial_frame_length = frame.len();
        let Ok(Value::Array(fields)) = read_value_with_max_depth(frame, MAX_NESTING_DEPTH) else {
            return Err(MalformedResponse);
        };
        let mut fields = Fields(fields.into_iter());

        let mut next_u64 = || fields.next().as_u64().ok_or(MalformedResponse);
        if next_u64()? != PROTOCOL_VERSION {
            return Err(MalformedResponse);
        }
        let id = next_u64()?;
        let status = next_u64()?;
        let cluster_id = next_u64()?;
        let _node_id = next_u64()?;
        let _term = next_u64()?;
        let revision = next_u64()?;

        let result = if status == 0 {
            Ok(fields)
        } else {
            let message = fields.next().as_str().unwrap_or_default().to_owned();
            Err(ErrorResponse {
                status,
                message,
                details: fields.next(),
            })
        };
        Ok(Response {
            id,
            cluster_id,
            revision,
            result,
            size: initial_frame_length - frame.len(),
        })
    }
}

/// A cursor over the fields of a result or record. Newer nodes may append fields, which this client ignores.
#[derive(Debug)]
pub(crate) struct Fields(std::vec::IntoIter<Value>);

impl Fields {
    #[cfg(test)]
    pub fn from_values(values: Vec<Value>) -> Fields {
        Fields(values.into_iter())
    }

    /// Returns a later value without advancing, or nil if there is none.
    pub fn peek(&self, offset: usize) -> &Value {
        self.0.as_slice().get(offset).unwrap_or(&Value::Nil)
    }

    /// Returns the next value, or nil if there are no more.
    pub fn next(&mut self) -> Value {
        self.0.next().unwrap_or(Value::Nil)
    }

    pub fn read_u64(&mut self) -> Result<u64> {
        self.next().as_u64().ok_or_else(unexpected_response)
    }

    pub fn read_bool(&mut self) -> Result<bool> {
        self.next().as_bool().ok_or_else(unexpected_response)
    }

    pub fn read_string(&mut self) -> Result<String> {
        match self.next() {
            Value::String(text) => text.into_str().ok_or_else(unexpected_response),
            _ => Err(unexpected_response()),
        }
    }

    pub fn read_bytes(&mut self) -> Result<Option<Vec<u8>>> {
        match self.next() {
            Value::Binary(bytes) => Ok(Some(bytes)),
            Value::Nil => Ok(None),
            _ => Err(unexpected_response()),
        }
    }

    /// Reads an array, or `None` for nil.
    pub fn read_array(&mut self) -> Result<Option<Fields>> {
        match self.next() {
            Value::Array(fields) => Ok(Some(Fields(fields.into_iter()))),
            Value::Nil => Ok(None),
            _ => Err(unexpected_response()),
        }
    }

    /// Reads an array of arrays, decoding each inner array with `read`.
    pub fn read_rows<T>(&mut self, read: impl Fn(Fields) -> Result<T>) -> Result<Vec<T>> {
        let rows = self.read_array()?.ok_or_else(unexpected_response)?;
        rows.0
            .map(|row| match row {
                Value::Array(fields) => read(Fields(fields.into_iter())),
                _ => Err(unexpected_response()),
            })
            .collect()
    }
}

/// The error for a response that this version cannot interpret.
pub(crate) fn unexpected_response() -> Error {
    Error::Fatal("unexpected response format from a node; this client may be too old".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from_hex(hex: &str) -> Vec<u8> {
        let digits = (0..hex.len()).step_by(2);
        digits
            .map(|offset| u8::from_str_radix(&hex[offset..offset + 2], 16).unwrap())
            .collect()
    }

    #[test]
    fn encoding_matches_the_protocol_documentation() {
        let mut header = Header::new(1, 5_000, Consistency::Session);
        header.session = Some((77, 1, 1));
        let request = encode("put", &header, &["/a".into(), Value::Binary(b"v".to_vec())]);
        let expected = from_hex("9b01a370757401cd1388a773657373696f6ec04d0101a22f61c40176");
        assert_eq!(request, expected);
        let frame = from_hex(
            "98010200cf001f6966da0ed808cf00075200bb436133020297a22f61c4017602020100cf000001a2a3c1d932\
             99010603cf001f6966da0ed808cf00075200bb4361330204b56b6579206d757374206e6f7420626520656d707479c0",
        );
        let mut remainder = &*frame;
        let first = Response::decode(&mut remainder).unwrap();
        assert_eq!(
            (first.id, first.cluster_id, first.revision, first.size),
            (2, 8_841_614_744_016_904, 2, 44)
        );
        let mut record = first.result.unwrap().read_array().unwrap().unwrap();
        assert_eq!(record.read_string(), Ok("/a".to_owned()));
        assert_eq!(record.read_bytes(), Ok(Some(b"v".to_vec())));
        let second = Response::decode(&mut remainder).unwrap();
        let error_response = second.result.unwrap_err();
        assert_eq!(error_response.status, 3);
        assert_eq!(&*error_response.message, "key must not be empty");
        assert!(remainder.is_empty());
    }

    #[test]
    fn decoding_malformed_responses_does_not_panic() {
        let response =
            from_hex("98010200cf001f6966da0ed808cf00075200bb436133020297a22f61c4017602020100cf000001a2a3c1d932");
        for end in 0..response.len() {
            assert!(
                Response::decode(&mut &response[..end]).is_err(),
                "cut after {end} bytes"
            );
        }
        let mut malformed_frames = vec![
            b"HTTP/1.1 400 Bad Request".to_vec(),
            vec![0xc0],
            vec![0x90],
            // Arrays, strings and maps that claim to have four billion elements.
            b"\xdd\xff\xff\xff\xff\x01".to_vec(),
            b"\x91\xdb\xff\xff\xff\xffx".to_vec(),
            b"\x91\xdf\xff\xff\xff\xff".to_vec(),
            // An unknown version, an invalid status, and deeply nested arrays.
            b"\x97\x02\x01\x00\x01\x01\x01\x01".to_vec(),
            b"\x97\x01\x01\xff\x01\x01\x01\x01".to_vec(),
            vec![0x91; 1 << 20],
        ];
        // Every single-bit corruption of a valid response.
        malformed_frames.extend((0..8 * response.len()).map(|bit| {
            let mut corrupt = response.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            corrupt
        }));
        for frame in malformed_frames {
            let mut remainder = &*frame;
            while !remainder.is_empty() {
                let initial_frame_length = remainder.len();
                let Ok(response) = Response::decode(&mut remainder) else {
                    break;
                };
                assert!(remainder.len() < initial_frame_length);
                assert_eq!(response.size, initial_frame_length - remainder.len());
            }
        }
    }
}
