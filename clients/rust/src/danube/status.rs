//! Errors as gRPC statuses, for the handlers of Danube's admin service.

use tonic::{Code, Status};

use crate::error::{Error, Reason};

/// Converts an error to a gRPC status with the same message.
///
/// `Unavailable` means that the request was not applied and can be retried. An uncertain outcome maps to `Unknown`.
impl From<Error> for Status {
    fn from(error: Error) -> Status {
        let code = match &error {
            Error::Uncertain(_) => Code::Unknown,
            Error::Fatal(_) => Code::Internal,
            Error::Rejected(reason, _) => match reason {
                Reason::InvalidArgument
                | Reason::KeyEmpty
                | Reason::RequestTooLarge
                | Reason::TooManyOperations
                | Reason::DuplicateKey => Code::InvalidArgument,
                Reason::Compacted | Reason::FutureRevision => Code::OutOfRange,
                Reason::LeaseNotFound | Reason::MemberNotFound => Code::NotFound,
                Reason::MemberExists => Code::AlreadyExists,
                Reason::NoLeader | Reason::NoConnection | Reason::MembersChanging => Code::Unavailable,
                Reason::Overloaded | Reason::NoSpace => Code::ResourceExhausted,
                Reason::Timeout => Code::DeadlineExceeded,
                Reason::PermissionDenied => Code::PermissionDenied,
                Reason::Unauthenticated => Code::Unauthenticated,
                Reason::ProtocolVersion => Code::Unimplemented,
                Reason::Refused | Reason::ClusterIdMismatch => Code::FailedPrecondition,
            },
        };
        Status::new(code, error.message())
    }
}
