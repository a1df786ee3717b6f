//! Classifies errors about a data directory as a permission or precondition failure, never as an internal error.

use sdm_proto::refusal::Class;
use std::error::Error;
use std::io;

/// Returns the class of an error about a data directory.
#[must_use]
pub fn data_dir_error_class(error: &(dyn Error + 'static)) -> Class {
    if is_denied(error) { Class::Denied } else { Class::Precondition }
}

/// Whether any cause of the error is a permission error.
#[must_use]
pub fn is_denied(error: &(dyn Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(error) = cause {
        let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
        if matches!(kind, Some(io::ErrorKind::PermissionDenied)) {
            return true;
        }
        cause = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot open the directory: {source}")]
    struct Wrapped {
        source: io::Error,
    }

    #[test]
    fn permission_error_is_detected_at_any_depth() {
        let class = |kind: io::ErrorKind| data_dir_error_class(&Wrapped { source: kind.into() });
        assert_eq!(class(io::ErrorKind::PermissionDenied), Class::Denied);
        assert_eq!(class(io::ErrorKind::NotADirectory), Class::Precondition);
        assert_eq!(class(io::ErrorKind::ReadOnlyFilesystem), Class::Precondition);
    }
}
