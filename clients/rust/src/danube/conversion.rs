//! Conversions from the client's types to Danube's.

use danube_core::metadata::{MetadataError, WatchEvent};

use crate::error::{Error, Reason};
use crate::record::{Event, Kind};
use crate::watch::to_i64;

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

impl From<Event> for WatchEvent {
    fn from(event: Event) -> WatchEvent {
        let key = event.record.key.into_bytes();
        let value = event.record.value;
        let mod_revision = Some(to_i64(event.record.mod_revision));
        let version = Some(to_i64(event.record.version));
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
