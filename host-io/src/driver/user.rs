//! The ids with which a thread accesses files, and the names of users and groups.
//!
//! An NFS server with `root_squash` gives root no rights, so a root worker takes the file system ids of a domain's
//! owner. They belong to one thread and are held for one driver call, because a thread may serve several domains.

use std::cell::Cell;
use std::marker::PhantomData;
use std::sync::LazyLock;

use sdm_proto::ownership::Ownership;

thread_local! {
    /// The ids that this thread has set. No thread is started while a guard is held, so each begins with the default.
    static CURRENT: Cell<User> = Cell::new(User::process());
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct User {
    pub uid: u32,
    pub gid: u32,
}

/// Restores the thread's file system ids when it is dropped. It is not `Send`, so it cannot be held across an await.
pub(super) struct UserGuard(Option<User>, PhantomData<*const ()>);

impl User {
    /// The effective ids of this process.
    pub fn process() -> Self {
        static OWN: LazyLock<User> = LazyLock::new(|| User {
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
        });
        *OWN
    }

    /// The user that accesses what `owner` owns. Only root can be another user.
    pub fn for_files_of(owner: Ownership) -> Self {
        if Self::process().uid == 0 { Self { uid: owner.uid, gid: owner.gid } } else { Self::process() }
    }

    pub fn assume(self) -> UserGuard {
        UserGuard((Self::process().uid == 0 && CURRENT.get() != self).then(|| self.swap()), PhantomData)
    }

    /// Sets the thread's file system ids and returns the previous ones. Without `CAP_SETUID` the kernel ignores them.
    fn swap(self) -> Self {
        // SAFETY: both calls take a number and affect only the calling thread.
        unsafe {
            libc::setfsgid(self.gid);
            libc::setfsuid(self.uid);
        }
        CURRENT.replace(self)
    }
}

impl Drop for UserGuard {
    fn drop(&mut self) {
        self.0.map(User::swap);
    }
}

/// Whether this process is a member of the group.
pub(super) fn is_in_group(gid: u32) -> bool {
    let groups = rustix::process::getgroups().unwrap_or_default();
    User::process().gid == gid || groups.iter().any(|group| group.as_raw() == gid)
}

/// The id of a user of this host. A number needs no account.
pub fn user_id(name: &str) -> Option<u32> {
    name.parse().ok().or_else(|| uzers::get_user_by_name(name).map(|user| user.uid()))
}

/// The id of a group of this host. A number needs no entry.
pub fn group_id(name: &str) -> Option<u32> {
    name.parse().ok().or_else(|| uzers::get_group_by_name(name).map(|group| group.gid()))
}

pub(super) fn user_name(uid: u32) -> Option<String> {
    uzers::get_user_by_uid(uid).map(|user| user.name().to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_are_resolved() {
        assert_eq!((user_id("root"), group_id("root"), user_name(0).as_deref()), (Some(0), Some(0), Some("root")));
        assert_eq!((user_id("54321"), user_id("no such user"), group_id("no such group")), (Some(54321), None, None));
    }
}
