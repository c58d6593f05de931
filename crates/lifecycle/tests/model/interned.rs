//! Shares equal values, so that a state is small, and is compared and hashed by addresses.

use std::any::{Any, TypeId};
use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::{LazyLock, Mutex};

/// The only copy of a value.
#[derive(Debug)]
pub struct Interned<T: 'static>(&'static T);

impl<T: Debug + Send + Sync> Interned<T> {
    /// Two values are the same if `Debug` shows them alike.
    pub fn new(value: T) -> Self {
        type Table = HashMap<(TypeId, String), &'static (dyn Any + Send + Sync)>;
        static TABLE: LazyLock<Mutex<Table>> = LazyLock::new(Mutex::default);

        let key = (TypeId::of::<T>(), format!("{value:?}"));
        let shared = *TABLE
            .lock()
            .unwrap()
            .entry(key)
            .or_insert_with(|| Box::leak(Box::new(value)));
        Self(shared.downcast_ref().unwrap())
    }
}

impl<T> Clone for Interned<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Interned<T> {}

impl<T> PartialEq for Interned<T> {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self.0, other.0)
    }
}

impl<T> Eq for Interned<T> {}

impl<T> Hash for Interned<T> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        std::ptr::hash(self.0, hasher);
    }
}

impl<T> Deref for Interned<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0
    }
}

/// The results of a pure function so far.
pub type Memo<K, V> = RefCell<HashMap<K, V>>;

/// Returns `compute(key)`, and calls that only once for each key.
pub fn memoized<K: Hash + Eq, V: Clone>(
    memo: &Memo<K, V>,
    key: K,
    compute: impl FnOnce(&K) -> V,
) -> V {
    memo.borrow_mut()
        .entry(key)
        .or_insert_with_key(compute)
        .clone()
}
