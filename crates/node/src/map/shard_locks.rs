//! Locks the shards of a map that is read far more often than it is written.
//!
//! Each reading thread takes its own part of a lock. Threads that counted themselves in one word
//! would wait for its cache line, which takes several times as long as the read. The parts take
//! 1 KiB, so several shards share a lock, and only their first write creates it.

use std::ops::{Deref, DerefMut};
use std::sync::{OnceLock, PoisonError};

use crossbeam_utils::sync::ShardedLock;

use super::sharded::{SHARDS, Sharded, shard_index};

const LOCK_COUNT: usize = 32;
const SHARDS_PER_LOCK: usize = SHARDS / LOCK_COUNT;

type GroupLock<T> = OnceLock<Box<ShardedLock<[T; SHARDS_PER_LOCK]>>>;

#[derive(Default)]
pub struct ShardLocks<T>(Sharded<GroupLock<T>, LOCK_COUNT>);

/// One shard, not yet locked.
pub struct ShardLock<'a, T> {
    group: &'a GroupLock<T>,
    index_in_group: usize,
}

/// One shard of a locked group.
struct ShardGuard<G> {
    group: G,
    index_in_group: usize,
}

impl<T> ShardLocks<T> {
    /// Returns a key's hash and its shard.
    #[inline]
    pub fn locate(&self, key: &str) -> (u64, ShardLock<'_, T>) {
        let (hash, _group) = self.0.locate(key);
        (hash, self.at(shard_index(hash)))
    }

    #[inline]
    pub(super) fn at(&self, index: usize) -> ShardLock<'_, T> {
        ShardLock {
            group: &self.0.all()[index % LOCK_COUNT],
            index_in_group: index / LOCK_COUNT,
        }
    }

    pub fn all(&self) -> impl Iterator<Item = ShardLock<'_, T>> {
        (0..SHARDS).map(|index| self.at(index))
    }
}

impl<'a, T: Default> ShardLock<'a, T> {
    /// Returns `None` for a shard that is empty because its group has never been written.
    #[inline]
    pub fn read(&self) -> Option<impl Deref<Target = T> + use<'a, T>> {
        let result = self.group.get()?.read();
        Some(ShardGuard {
            group: result.unwrap_or_else(PoisonError::into_inner),
            index_in_group: self.index_in_group,
        })
    }

    pub fn write(&self) -> impl DerefMut<Target = T> + use<'a, T> {
        let result = self.group.get_or_init(Box::default).write();
        ShardGuard {
            group: result.unwrap_or_else(PoisonError::into_inner),
            index_in_group: self.index_in_group,
        }
    }

    /// Like `write`, for a removal. Returns `None` where `read` does.
    pub fn write_if_used(&self) -> Option<impl DerefMut<Target = T> + use<'a, T>> {
        self.group.get()?;
        Some(self.write())
    }
}

impl<T, G: Deref<Target = [T; SHARDS_PER_LOCK]>> Deref for ShardGuard<G> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.group[self.index_in_group]
    }
}

impl<T, G: DerefMut<Target = [T; SHARDS_PER_LOCK]>> DerefMut for ShardGuard<G> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.group[self.index_in_group]
    }
}
