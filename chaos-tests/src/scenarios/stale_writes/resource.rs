//! What the locks protect: things that clients read and write back. It refuses whoever shows an older token than somebody
//! before, and counts the writes of clients whose lock had gone to another one.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::PoisonError;

/// What became of the writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Writes {
    /// By the last one who had been granted the lock.
    pub in_time: u64,
    /// By others, and refused by their tokens.
    pub refused: u64,
    /// By others, and not refused: what somebody wrote in between is lost.
    pub let_through: u64,
}

#[derive(Debug, Default)]
struct Thing<T> {
    grants: u64,
    newest: Option<T>,
}

/// The things, by the names of their locks. `T`: what tokens are; they are ordered.
#[derive(Debug)]
pub struct Resource<T>(Mutex<(BTreeMap<String, Thing<T>>, Writes)>);

/// A client that read something under its lock.
#[derive(Clone, Copy, Debug)]
pub struct Read<T> {
    grant: u64,
    token: Option<T>,
}

impl<T: Copy + Ord> Resource<T> {
    /// Nobody has read anything.
    pub fn new() -> Self {
        Self(Mutex::new((BTreeMap::new(), Writes::default())))
    }

    /// The lock was just granted, with this token if there is one, and what it protects is read.
    pub fn read(&self, name: &str, token: Option<T>) -> Read<T> {
        let mut things = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let thing = things.0.entry(name.to_owned()).or_insert(Thing { grants: 0, newest: None });
        // Whoever heard of its grant after a later one had read is late already.
        let grant = if token < thing.newest { 0 } else { thing.grants + 1 };
        thing.grants = thing.grants.max(grant);
        thing.newest = thing.newest.max(token);
        Read { grant, token }
    }

    /// Writes back what was read, changed.
    pub fn write(&self, name: &str, read: Read<T>) {
        let mut things = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (things, writes) = &mut *things;
        let Some(thing) = things.get_mut(name) else { return };
        let late = read.grant < thing.grants;
        if read.token.is_some() && read.token < thing.newest {
            writes.refused += 1;
            return;
        }
        *(if late { &mut writes.let_through } else { &mut writes.in_time }) += 1;
    }

    /// What became of all writes until now.
    pub fn writes(&self) -> Writes {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_write_is_refused_by_its_token_and_without_one_it_is_let_through() {
        let fenced = Resource::new();
        let (early, late) = (fenced.read("a", Some(1)), fenced.read("a", Some(2)));
        fenced.write("a", late);
        fenced.write("a", early);
        assert_eq!(fenced.writes(), Writes { in_time: 1, refused: 1, let_through: 0 });

        let late_to_hear = Resource::new();
        let (holder, early) = (late_to_hear.read("a", Some(2)), late_to_hear.read("a", Some(1)));
        late_to_hear.write("a", holder);
        late_to_hear.write("a", early);
        assert_eq!(late_to_hear.writes(), Writes { in_time: 1, refused: 1, let_through: 0 });

        let bare: Resource<u64> = Resource::new();
        let (early, late) = (bare.read("a", None), bare.read("a", None));
        bare.write("a", late);
        bare.write("a", early);
        assert_eq!(bare.writes(), Writes { in_time: 1, refused: 0, let_through: 1 });
    }
}
