//! The messages between this client and a node, as `docs/protocol.md` explains them.

pub(crate) mod curve;
pub(crate) mod zmtp;

use rmpv::decode::read_value_with_max_depth;
use rmpv::encode::write_value;
use rmpv::Value;

use crate::error::{Error, Refusal, Result};

const VERSION: u64 = 1;

// Limits that every node observes.
pub(crate) const REQUEST_BYTES: usize = 1_572_864;
pub(crate) const FRAME_REQUESTS: usize = 1_000;
pub(crate) const FRAME_BYTES: usize = 1 << 20;
/// A session spans fewer serials than this.
pub(crate) const SESSION_SERIALS: usize = 4_096;

/// Arrays in arrays, each of which counts twice. Far more would overflow the stack.
const DEPTH_MAX: usize = 64;

/// The arguments of an operation.
pub(crate) type Arguments = Vec<Value>;

/// The fields before the arguments.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Head {
    pub id: u64,
    pub timeout_ms: u64,
    pub consistency: Option<&'static str>,
    /// Cluster id and newest revision seen.
    pub seen: Option<(u64, u64)>,
    /// Client id, serial and low water of a write that happens once.
    pub session: Option<(u64, u64, u64)>,
}

/// Write a request behind others.
pub(crate) fn encode(into: &mut Vec<u8>, op: &str, head: &Head, arguments: &[Value]) {
    let (client_id, serial, low_water) = head
        .session
        .map_or((None, None, None), |(client_id, serial, low_water)| {
            (Some(client_id), Some(serial), Some(low_water))
        });
    let seen = head
        .seen
        .map(|(cluster_id, revision)| Value::Array(vec![cluster_id.into(), revision.into()]));
    let fields = [
        VERSION.into(),
        op.into(),
        head.id.into(),
        nil_or((head.timeout_ms > 0).then_some(head.timeout_ms)),
        nil_or(head.consistency),
        nil_or(seen),
        nil_or(client_id),
        nil_or(serial),
        nil_or(low_water),
    ];
    let count = u32::try_from(fields.len() + arguments.len()).expect("a request has few arguments");
    rmp::encode::write_array_len(into, count).expect("a vector takes everything");
    for field in fields.iter().chain(arguments) {
        write_value(into, field).expect("a vector takes everything");
    }
}

/// The total size of the string and binary arguments, excluding nested ones.
pub(crate) fn payload_bytes(arguments: &[Value]) -> usize {
    arguments.iter().filter_map(Value::as_slice).map(<[u8]>::len).sum()
}

/// `nil` stands for an argument that is not given.
pub(crate) fn nil_or(value: Option<impl Into<Value>>) -> Value {
    value.map_or(Value::Nil, Into::into)
}

/// An answer of a node, or one frame of a stream.
#[derive(Debug)]
pub(crate) struct Answer {
    pub id: u64,
    pub cluster_id: u64,
    /// The revision of the store at the time of the answer.
    pub revision: u64,
    pub result: std::result::Result<Fields, Refusal>,
    /// How many bytes it has taken.
    pub size: usize,
}

/// These bytes are no answer: no node is at this endpoint.
#[derive(Debug)]
pub(crate) struct Malformed;

impl From<rmpv::decode::Error> for Malformed {
    fn from(_: rmpv::decode::Error) -> Malformed {
        Malformed
    }
}

impl Answer {
    /// Take the next answer from a frame.
    pub fn decode(frame: &mut &[u8]) -> std::result::Result<Answer, Malformed> {
        let before = frame.len();
        let Value::Array(fields) = read_value_with_max_depth(frame, DEPTH_MAX)? else {
            return Err(Malformed);
        };
        let mut fields = Fields(fields.into_iter());
        let mut number = || fields.next().as_u64().ok_or(Malformed);
        if number()? != VERSION {
            return Err(Malformed);
        }
        let (id, status, cluster_id) = (number()?, number()?, number()?);
        let (_node_id, _term, revision) = (number()?, number()?, number()?);
        let result = if status == 0 {
            Ok(fields)
        } else {
            let message = fields.next().as_str().unwrap_or_default().to_owned();
            Err(Refusal {
                status,
                message,
                details: fields.next(),
            })
        };
        Ok(Answer {
            id,
            cluster_id,
            revision,
            result,
            size: before - frame.len(),
        })
    }
}

/// The values of a result or a record, one after the other. Newer nodes may send more than this client knows.
#[derive(Debug)]
pub(crate) struct Fields(std::vec::IntoIter<Value>);

impl Fields {
    #[cfg(test)]
    pub fn of(values: Vec<Value>) -> Fields {
        Fields(values.into_iter())
    }

    /// The next value; nil if there is none.
    pub fn next(&mut self) -> Value {
        self.0.next().unwrap_or(Value::Nil)
    }

    pub fn number(&mut self) -> Result<u64> {
        self.next().as_u64().ok_or_else(unexpected)
    }

    pub fn flag(&mut self) -> Result<bool> {
        self.next().as_bool().ok_or_else(unexpected)
    }

    pub fn text(&mut self) -> Result<String> {
        match self.next() {
            Value::String(text) => text.into_str().ok_or_else(unexpected),
            _ => Err(unexpected()),
        }
    }

    pub fn bytes(&mut self) -> Result<Option<Vec<u8>>> {
        match self.next() {
            Value::Binary(bytes) => Ok(Some(bytes)),
            Value::Nil => Ok(None),
            _ => Err(unexpected()),
        }
    }

    /// An array; None for nil.
    pub fn fields(&mut self) -> Result<Option<Fields>> {
        match self.next() {
            Value::Array(fields) => Ok(Some(Fields(fields.into_iter()))),
            Value::Nil => Ok(None),
            _ => Err(unexpected()),
        }
    }

    /// An array of arrays, each read by `read`.
    pub fn rows<T>(&mut self, read: impl Fn(Fields) -> Result<T>) -> Result<Vec<T>> {
        let rows = self.fields()?.ok_or_else(unexpected)?;
        rows.0
            .map(|row| match row {
                Value::Array(fields) => read(Fields(fields.into_iter())),
                _ => Err(unexpected()),
            })
            .collect()
    }
}

/// A node has answered something that this version does not understand.
pub(crate) fn unexpected() -> Error {
    Error::Fatal("a node has sent an answer that this client does not understand; is this client too old?".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bytes(hex: &str) -> Vec<u8> {
        let digits = (0..hex.len()).step_by(2);
        digits
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
            .collect()
    }

    #[test]
    fn requests_and_answers_are_those_of_the_documentation() {
        let mut request = Vec::new();
        let head = Head {
            id: 1,
            timeout_ms: 5_000,
            session: Some((77, 1, 1)),
            ..Head::default()
        };
        encode(&mut request, "put", &head, &["/a".into(), Value::Binary(b"v".to_vec())]);
        assert_eq!(request, bytes("9b01a370757401cd1388c0c04d0101a22f61c40176"));
        let frame = bytes(
            "98010200cf001f6966da0ed808cf00075200bb436133020297a22f61c4017602020100cf000001a2a3c1d932\
             99010603cf001f6966da0ed808cf00075200bb4361330204b56b6579206d757374206e6f7420626520656d707479c0",
        );
        let mut rest = &*frame;
        let first = Answer::decode(&mut rest).unwrap();
        assert_eq!(
            (first.id, first.cluster_id, first.revision, first.size),
            (2, 8_841_614_744_016_904, 2, 44)
        );
        let mut record = first.result.unwrap().fields().unwrap().unwrap();
        assert_eq!(
            (record.text(), record.bytes()),
            (Ok("/a".to_owned()), Ok(Some(b"v".to_vec())))
        );
        let second = Answer::decode(&mut rest).unwrap();
        let refusal = second.result.unwrap_err();
        assert_eq!((refusal.status, &*refusal.message), (3, "key must not be empty"));
        assert!(rest.is_empty());
    }

    #[test]
    fn bytes_that_are_no_answer_do_no_harm() {
        let answer = bytes("98010200cf001f6966da0ed808cf00075200bb436133020297a22f61c4017602020100cf000001a2a3c1d932");
        for end in 0..answer.len() {
            assert!(Answer::decode(&mut &answer[..end]).is_err(), "cut after {end} bytes");
        }
        let mut wrong = vec![
            b"HTTP/1.1 400 Bad Request".to_vec(),
            vec![0xc0],
            vec![0x90],
            // Arrays, texts and maps that claim to have four billion elements.
            b"\xdd\xff\xff\xff\xff\x01".to_vec(),
            b"\x91\xdb\xff\xff\xff\xffx".to_vec(),
            b"\x91\xdf\xff\xff\xff\xff".to_vec(),
            // A version that does not exist yet, a status that is no number, and arrays in arrays.
            b"\x97\x02\x01\x00\x01\x01\x01\x01".to_vec(),
            b"\x97\x01\x01\xff\x01\x01\x01\x01".to_vec(),
            vec![0x91; 1 << 20],
        ];
        // One bit of a good one is wrong.
        wrong.extend((0..8 * answer.len()).map(|bit| {
            let mut damaged = answer.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            damaged
        }));
        for frame in wrong {
            let mut rest = &*frame;
            while !rest.is_empty() {
                let before = rest.len();
                match Answer::decode(&mut rest) {
                    Ok(answer) => assert!(rest.len() < before && answer.size == before - rest.len()),
                    Err(Malformed) => break,
                }
            }
        }
    }
}
