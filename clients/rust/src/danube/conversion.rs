//! Conversions from the client's types to Danube's.

use danube_core::metadata::{MetadataError, WatchEvent};

use crate::error::{Error, Reason};
use crate::record::{Event, Kind, Record};

pub(super) fn to_metadata_error(error: Error) -> MetadataError {
    match error {
        Error::Rejected(Reason::InvalidArgument | Reason::KeyEmpty, message) => {
            MetadataError::InvalidArguments(message)
        }
        Error::Rejected(Reason::NoConnection | Reason::NoLeader | Reason::Timeout, message) => {
            MetadataError::TransportError(message)
        }
        other => MetadataError::StorageError(Box::new(other)),
    }
}

pub(super) fn to_i64(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

impl From<Event> for WatchEvent {
    fn from(event: Event) -> WatchEvent {
        let Record {
            key,
            value,
            mod_revision,
            version,
            ..
        } = event.record;
        let (key, mod_revision, version) = (key.into_bytes(), Some(to_i64(mod_revision)), Some(to_i64(version)));
        match event.kind {
            Kind::Put => WatchEvent::Put {
                key,
                value,
                mod_revision,
                version,
            },
            Kind::Delete => WatchEvent::Delete {
                key,
                mod_revision,
                version: None,
            },
        }
    }
}
