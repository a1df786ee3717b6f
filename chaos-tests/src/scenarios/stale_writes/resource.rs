//! The resource that the locks protect. It rejects writes whose token is older than the newest it has seen, and counts
//! the writes of clients that had lost their lock.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::PoisonError;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Writes {
    /// Writes by the latest lock holder.
    pub in_time: u64,
    /// Stale writes that were rejected by their token.
    pub refused: u64,
    /// Stale writes that were accepted. Each is a lost update.
    pub let_through: u64,
}

#[derive(Debug, Default)]
struct Item<T> {
    grants: u64,
    newest: Option<T>,
}

/// The protected items by lock name. `T` is the token type.
#[derive(Debug)]
pub struct Resource<T>(Mutex<(BTreeMap<String, Item<T>>, Writes)>);

#[derive(Clone, Copy, Debug)]
pub struct Read<T> {
    grant: u64,
    token: Option<T>,
}

impl<T: Copy + Ord> Resource<T> {
    pub fn new() -> Self {
        Self(Mutex::new((BTreeMap::new(), Writes::default())))
    }

    /// Reads an item right after its lock was granted.
    pub fn read(&self, name: &str, token: Option<T>) -> Read<T> {
        let mut items = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let item = items.0.entry(name.to_owned()).or_insert(Item { grants: 0, newest: None });
        // A client that learns of its grant after a later holder has read is already stale.
        let grant = if token < item.newest { 0 } else { item.grants + 1 };
        item.grants = item.grants.max(grant);
        item.newest = item.newest.max(token);
        Read { grant, token }
    }

    pub fn write(&self, name: &str, read: Read<T>) {
        let mut items = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (items, writes) = &mut *items;
        let Some(item) = items.get_mut(name) else { return };
        let late = read.grant < item.grants;
        if read.token.is_some() && read.token < item.newest {
            writes.refused += 1;
            return;
        }
        *(if late { &mut writes.let_through } else { &mut writes.in_time }) += 1;
    }

    pub fn writes(&self) -> Writes {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_write_is_refused_with_a_token_and_accepted_without() {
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
