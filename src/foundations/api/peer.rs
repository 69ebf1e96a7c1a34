//! Methods of the messages between members.

use crate::error::ApiError;
use crate::kvpb;

impl kvpb::LogId {
    /// Returns true if a log that ends with this entry cannot contain `entry`. Terms never decrease within a log.
    pub fn lacks(self, entry: kvpb::LogId) -> bool {
        self.term < entry.term || self.index < entry.index
    }

    /// Returns the higher term and the higher index.
    pub fn highest(self, other: kvpb::LogId) -> kvpb::LogId {
        kvpb::LogId {
            term: self.term.max(other.term),
            index: self.index.max(other.index),
        }
    }
}

impl kvpb::Refusal {
    /// Converts the reason of this refusal to the API error with the same text. `None` if no API error has that text.
    pub fn error(&self) -> Option<ApiError> {
        ApiError::from_text(&self.reason)
    }
}
