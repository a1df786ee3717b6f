//! The sequential model of an exclusive lock with fencing tokens.

use super::intervals::Model;
use sdm_proto::token::Token;

#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Holder {
    pub session: String,
    /// The grant's id, if known.
    pub lock: Option<String>,
    pub token: Option<Token>,
}

impl std::fmt::Debug for Holder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.token {
            Some(token) => write!(f, "held by session {} with {token}", self.session),
            None => write!(f, "held by session {} with an unknown token", self.session),
        }
    }
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Lock {
    pub holder: Option<Holder>,
    /// The newest known token.
    pub newest: Token,
}

impl std::fmt::Debug for Lock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.holder {
            Some(holder) => write!(f, "{holder:?}, newest token {}", self.newest),
            None => write!(f, "free, newest token {}", self.newest),
        }
    }
}

#[derive(Clone, PartialEq, Eq)]
pub enum LockOp {
    /// Valid only while the lock is free, with a token greater than all earlier ones.
    Acquire(Holder),
    /// An acquire that was refused because the lock is held.
    Locked,
    Release {
        session: String,
        /// `None` matches any grant of the session.
        lock: Option<String>,
    },
    /// The session was closed or expired, which frees the lock if it holds it.
    End {
        session: String,
        closed: bool,
    },
    Read(Option<Holder>),
}

impl std::fmt::Debug for LockOp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            LockOp::Acquire(holder) => match &holder.token {
                Some(token) => write!(f, "acquire by session {} -> {token}", holder.session),
                None => write!(f, "acquire by session {} -> ?", holder.session),
            },
            LockOp::Locked => write!(f, "acquire -> LOCKED"),
            LockOp::Release { session, .. } => write!(f, "release by session {session}"),
            LockOp::End { session, closed: true } => write!(f, "close of session {session}"),
            LockOp::End { session, closed: false } => write!(f, "end of session {session}'s lease"),
            LockOp::Read(None) => write!(f, "read -> free"),
            LockOp::Read(Some(holder)) => write!(f, "read -> {holder:?}"),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct LockModel;

impl Model for LockModel {
    type State = Lock;
    type Op = LockOp;

    fn initial(&self) -> Lock {
        Lock::default()
    }

    fn is_read(&self, op: &LockOp) -> bool {
        matches!(op, LockOp::Locked | LockOp::Read(_))
    }

    fn apply(&self, lock: &Lock, op: &LockOp) -> Option<Lock> {
        let mut after = lock.clone();
        match op {
            LockOp::Acquire(holder) => {
                if lock.holder.is_some() {
                    return None;
                }
                if let Some(token) = holder.token {
                    if token <= lock.newest {
                        return None;
                    }
                    after.newest = token;
                }
                after.holder = Some(holder.clone());
            }
            LockOp::Locked => return lock.holder.is_some().then_some(after),
            LockOp::Release { session, lock: id } => {
                let holder = lock.holder.as_ref()?;
                let other = id.as_ref().zip(holder.lock.as_ref()).is_some_and(|(id, held)| id != held);
                if holder.session != *session || other {
                    return None;
                }
                after.holder = None;
            }
            LockOp::End { session, .. } => {
                if lock.holder.as_ref().is_some_and(|holder| holder.session == *session) {
                    after.holder = None;
                }
            }
            LockOp::Read(seen) => return is_what_was_read(lock, seen.as_ref(), after),
        }
        Some(after)
    }
}

/// Applies a read, which may be the first operation to reveal the holder's token.
fn is_what_was_read(lock: &Lock, seen: Option<&Holder>, mut after: Lock) -> Option<Lock> {
    let (holder, seen) = match (&lock.holder, seen) {
        (None, None) => return Some(after),
        (Some(holder), Some(seen)) if holder.session == seen.session => (holder, seen),
        _ => return None,
    };
    match (holder.token, seen.token) {
        (Some(held), Some(read)) if held != read => return None,
        (None, Some(read)) if read <= lock.newest => return None,
        (None, Some(read)) => {
            after.newest = read;
            after.holder = Some(Holder { token: Some(read), ..holder.clone() });
        }
        _ => {}
    }
    Some(after)
}
