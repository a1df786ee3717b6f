//! Exit codes. Scripts depend on them, so a code never changes its meaning.

use sdm_proto::refusal::Class;

/// How a command ended. `EXIT_CODES` gives each variant's number and meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitCode {
    Done,
    Internal,
    Usage,
    NotFound,
    Conflict,
    Precondition,
    Denied,
    Exhausted,
    Aborted,
    TimedOut,
    HealthWarning,
    HealthError,
    SessionLost,
    /// The exit code of the command run by `lock acquire`, or 126 or 127 if it could not be run. Also the code that a
    /// unit of systemd has chosen.
    OfCommand(u8),
    Unavailable,
    Unsupported,
    Interrupted,
}

/// Every exit code with its meaning, in numeric order.
pub const EXIT_CODES: &[(ExitCode, u8, &str)] = &[
    (ExitCode::Done, 0, "done"),
    (ExitCode::Internal, 1, "internal error: a bug in sdm"),
    (ExitCode::Usage, 2, "usage error: invalid command line or request"),
    (ExitCode::NotFound, 3, "not found"),
    (ExitCode::Conflict, 4, "conflict: already exists with different content"),
    (ExitCode::Precondition, 5, "precondition failed: locked, in use, or in the wrong state"),
    (ExitCode::Denied, 6, "permission denied, or wrong certificate or cluster secret"),
    (ExitCode::Exhausted, 7, "out of space, or over a limit"),
    (ExitCode::Aborted, 8, "the operation failed or was aborted and no other code applies, or data is corrupt"),
    (ExitCode::TimedOut, 9, "timed out; an operation that has started continues"),
    (
        ExitCode::HealthWarning,
        10,
        "status --check found warnings, or a verification, mirror or restore left something in doubt",
    ),
    (ExitCode::HealthError, 11, "status --check found errors"),
    (ExitCode::SessionLost, 12, "lock acquire: the session and its lock were lost, and COMMAND was terminated"),
    (ExitCode::Unavailable, 20, "cannot connect, or the cluster has no leader"),
    (ExitCode::Unsupported, 21, "not supported by this version or feature level"),
    (
        ExitCode::OfCommand(78),
        78,
        "under the packaged units: the member was removed, has diverged, is an old copy or is in the wrong cluster",
    ),
    (
        ExitCode::OfCommand(126),
        126,
        "lock acquire: COMMAND cannot be executed (if it runs: its own exit code, or 128 + N for signal N)",
    ),
    (ExitCode::OfCommand(127), 127, "lock acquire: COMMAND was not found"),
    (
        ExitCode::Interrupted,
        130,
        "interrupted; an operation that has started continues, and the message says how to check it",
    ),
];

impl ExitCode {
    #[must_use]
    pub fn number(self) -> u8 {
        if let Self::OfCommand(code) = self {
            return code;
        }
        EXIT_CODES.iter().find(|(code, _, _)| *code == self).map_or(1, |(_, number, _)| *number)
    }
}

impl From<Class> for ExitCode {
    fn from(class: Class) -> Self {
        match class {
            Class::Invalid => Self::Usage,
            Class::NotFound => Self::NotFound,
            Class::Conflict => Self::Conflict,
            Class::Precondition => Self::Precondition,
            Class::Denied => Self::Denied,
            Class::Exhausted => Self::Exhausted,
            Class::Aborted => Self::Aborted,
            Class::Timeout => Self::TimedOut,
            Class::Unavailable => Self::Unavailable,
            Class::Unsupported => Self::Unsupported,
            Class::Internal => Self::Internal,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_class_has_its_documented_exit_code() {
        let expected = [
            (Class::Invalid, 2),
            (Class::NotFound, 3),
            (Class::Conflict, 4),
            (Class::Precondition, 5),
            (Class::Denied, 6),
            (Class::Exhausted, 7),
            (Class::Aborted, 8),
            (Class::Timeout, 9),
            (Class::Unavailable, 20),
            (Class::Unsupported, 21),
            (Class::Internal, 1),
        ];
        for (class, number) in expected {
            assert_eq!(ExitCode::from(class).number(), number, "{class:?}");
        }
        assert_eq!(ExitCode::Interrupted.number(), 130);
    }

    #[test]
    fn the_code_of_the_packaged_units_is_listed() {
        let unit = include_str!("../../../packaging/systemd/sdm.service");
        assert!(EXIT_CODES.iter().any(|(_, number, _)| unit.contains(&format!("SDM_NO_RESTART_EXIT_CODE={number}\n"))));
    }

    #[test]
    fn exit_codes_are_unique_and_ascending() {
        assert!(EXIT_CODES.windows(2).all(|pair| pair[0].1 < pair[1].1));
    }
}
