//! The data types that requests return: records, events, listings and write results.

use std::fmt;

use rmpv::Value;

use crate::error::{Error, Result};
use crate::wire::{unexpected_response, Fields};

/// A key with its value and metadata, as of some revision.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Record {
    /// The key.
    pub key: String,
    /// The value. Empty for a keys-only request and for a deleted key.
    pub value: Vec<u8>,
    /// The revision at which the key was created.
    pub create_revision: u64,
    /// The revision at which the key was last modified.
    pub mod_revision: u64,
    /// The number of writes to the key since its creation.
    pub version: u64,
    /// The ID of the lease that the key is attached to, or 0 if there is none.
    pub lease: u64,
    /// The creation time of the key, in milliseconds since the Unix epoch.
    pub created_at_ms: u64,
}

impl Record {
    pub(crate) fn read(mut fields: Fields) -> Result<Record> {
        Ok(Record {
            key: fields.read_string()?,
            value: fields.read_bytes()?.unwrap_or_default(),
            create_revision: fields.read_u64()?,
            mod_revision: fields.read_u64()?,
            version: fields.read_u64()?,
            lease: fields.read_u64()?,
            created_at_ms: fields.read_u64()?,
        })
    }

    /// Reads a record or nil.
    pub(crate) fn read_optional(fields: &mut Fields) -> Result<Option<Record>> {
        fields.read_array()?.map(Record::read).transpose()
    }

    /// Reads an array of records.
    pub(crate) fn read_all(fields: &mut Fields, binary_keys: BinaryKeys) -> Result<Vec<Record>> {
        let records = fields.read_rows(|row| Record::read_unless_skipped(row, binary_keys))?;
        Ok(records.into_iter().flatten().collect())
    }

    fn read_unless_skipped(fields: Fields, binary_keys: BinaryKeys) -> Result<Option<Record>> {
        match (fields.peek(0), binary_keys) {
            (Value::Binary(_), BinaryKeys::Skip) => Ok(None),
            // This is no rejection, because a transaction that lists the key has been applied.
            (Value::Binary(key), BinaryKeys::Fail) => Err(Error::Fatal(format!(
                "cannot return the key \"{}\": it is not valid UTF-8. Delete it, or use `Client::skip_non_utf8_keys`",
                key.escape_ascii()
            ))),
            _ => Record::read(fields).map(Some),
        }
    }
}

/// How to handle keys that are not valid UTF-8. etcd clients can write such keys, and this client cannot name them.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BinaryKeys {
    Fail,
    Skip,
}

impl fmt::Debug for Record {
    /// Formats the value as a string if it is valid UTF-8.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = std::str::from_utf8(&self.value);
        let value: &dyn fmt::Debug = match &text {
            Ok(text) => text,
            Err(_) => &self.value,
        };
        formatter
            .debug_struct("Record")
            .field("key", &self.key)
            .field("value", value)
            .field("create_revision", &self.create_revision)
            .field("mod_revision", &self.mod_revision)
            .field("version", &self.version)
            .field("lease", &self.lease)
            .field("created_at_ms", &self.created_at_ms)
            .finish()
    }
}

/// The type of a watch [`Event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The key was created or updated.
    Put,
    /// The key was deleted, or its lease expired.
    Delete,
}

/// A change to one key, delivered by a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Whether the key was written or deleted.
    pub kind: Kind,
    /// The record after the change. Its `mod_revision` is the revision of the change.
    pub record: Record,
    /// The record before the change, if the key existed and the watch uses [`crate::WatchRequest::with_previous`].
    pub previous: Option<Record>,
}

impl Event {
    /// Returns `None` if the key is skipped.
    pub(crate) fn read(mut fields: Fields, binary_keys: BinaryKeys) -> Result<Option<Event>> {
        let kind = if fields.read_u64()? == 0 {
            Kind::Put
        } else {
            Kind::Delete
        };
        let record = fields.read_array()?.ok_or_else(unexpected_response)?;
        let Some(record) = Record::read_unless_skipped(record, binary_keys)? else {
            return Ok(None);
        };
        let previous = Record::read_optional(&mut fields)?;
        Ok(Some(Event { kind, record, previous }))
    }
}

/// The result of [`crate::Client::range`]: the records under a prefix at a single revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Listing {
    /// The records, sorted by key.
    pub records: Vec<Record>,
    /// The revision of the listing. A watch that starts at `revision + 1` misses no change.
    pub revision: u64,
}

/// The result of a put.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutResult {
    /// The revision of the write.
    pub revision: u64,
    /// The number of writes to the key since its creation.
    pub version: u64,
    /// The record before the write, if the key existed and the put used [`crate::Put::with_previous`].
    pub previous: Option<Record>,
}

impl PutResult {
    pub(crate) fn read(fields: &mut Fields) -> Result<PutResult> {
        Ok(PutResult {
            revision: fields.read_u64()?,
            version: fields.read_u64()?,
            previous: Record::read_optional(fields)?,
        })
    }
}

/// The result of [`crate::Client::compare_and_swap`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the value was not written if the result is `SwapResult::No`"]
pub enum SwapResult {
    /// The comparison succeeded and the new value was written.
    Yes(PutResult),
    /// The comparison failed and the key is unchanged. Contains the current record, if the key exists.
    No(Option<Record>),
}

/// The status of a lease, returned by [`crate::Client::lease_info`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// The lease ID.
    pub lease: u64,
    /// The TTL that the lease was granted with.
    pub ttl: std::time::Duration,
    /// The time remaining until the lease expires.
    pub left: std::time::Duration,
    /// The number of keys attached to the lease.
    pub keys: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_shows_utf8_values_as_text() {
        let mut record = Record::default();
        record.value.extend(b"b1");
        assert!(format!("{record:?}").contains(r#"value: "b1", create_revision: 0"#));
        record.value[0] = 0xff;
        assert!(format!("{record:?}").contains("value: [255, 49], "));
    }
}
