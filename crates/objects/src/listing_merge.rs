//! Matches the source's objects with the destination's by name. Memory use does not grow with the number of objects.

use std::collections::VecDeque;

use driftless_core::error::Result;
use futures_util::stream::{BoxStream, Fuse};
use futures_util::{StreamExt as _, TryStreamExt as _};

use crate::object_layout::ObjectLayout;
use crate::object_storage::ListedObject;

/// An object of the source, with the destination's object of the same name.
pub type ObjectPair = (ListedObject, Option<ListedObject>);

/// Returns each object of the listing `source`, with the object of the same name in the listing `sink`. Skips objects
/// that only `sink` has: the source's lifecycle rules may have removed them, or a promoted cluster has written them.
pub fn pairs<'a>(
    layout: ObjectLayout,
    source: ObjectStream<'a>,
    sink: ObjectStream<'a>,
) -> BoxStream<'a, Result<ObjectPair>> {
    let pairs = ObjectListingMerger {
        layout,
        source,
        sink: sink.fuse(),
        read_ahead: VecDeque::new(),
    };
    let next = |mut pairs: ObjectListingMerger<'a>| async move {
        Ok(pairs.next().await?.map(|pair| (pair, pairs)))
    };
    futures_util::stream::try_unfold(pairs, next).boxed()
}

type ObjectStream<'a> = BoxStream<'a, Result<ListedObject>>;

/// Reads two listings side by side.
struct ObjectListingMerger<'a> {
    layout: ObjectLayout,
    source: ObjectStream<'a>,
    sink: Fuse<ObjectStream<'a>>,
    /// The destination's objects in the current [`ObjectLayout::group`], and the first object of a later group.
    read_ahead: VecDeque<ListedObject>,
}

impl ObjectListingMerger<'_> {
    async fn next(&mut self) -> Result<Option<ObjectPair>> {
        let Some(object) = self.source.try_next().await? else {
            return Ok(None);
        };
        let layout = self.layout;
        let group = self.layout.group(&object.name);
        loop {
            self.read_ahead
                .retain(|other| layout.group(&other.name) >= group);
            if self
                .read_ahead
                .back()
                .is_some_and(|last| layout.group(&last.name) > group)
            {
                break;
            }
            let Some(other) = self.sink.try_next().await? else {
                break;
            };
            self.read_ahead.push_back(other);
        }
        let at = self
            .read_ahead
            .iter()
            .position(|other| other.name == object.name);
        Ok(Some((object, at.and_then(|at| self.read_ahead.remove(at)))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn missing(source: &[&str], sink: &[&str]) -> Vec<String> {
        let listing = |names: &[&str]| {
            let objects = names.iter().map(|name| {
                Ok(ListedObject {
                    name: (*name).to_owned(),
                    ..ListedObject::default()
                })
            });
            futures_util::stream::iter(objects.collect::<Vec<_>>()).boxed()
        };
        let pairs = pairs(ObjectLayout::Recordings, listing(source), listing(sink));
        let pairs: Vec<ObjectPair> = pairs.try_collect().await.unwrap();
        assert_eq!(pairs.len(), source.len());
        pairs
            .into_iter()
            .filter(|(_, copy)| copy.is_none())
            .map(|(object, _)| object.name)
            .collect()
    }

    #[tokio::test]
    async fn only_names_that_the_destination_lacks_have_no_partner() {
        assert_eq!(
            missing(
                &["b.tar", "d.tar", "f.tar"],
                &["a.tar", "b.tar", "c.tar", "f.tar", "g.tar"]
            )
            .await,
            ["d.tar"]
        );
        assert_eq!(missing(&["a.tar", "b.tar"], &[]).await, ["a.tar", "b.tar"]);
    }

    #[tokio::test]
    async fn order_within_a_session_does_not_matter() {
        let usual = ["a.metadata", "a.tar", "a.thumbnail", "b.tar"];
        let azure = ["a.tar", "a.metadata", "b.tar"];
        assert_eq!(missing(&usual, &azure).await, ["a.thumbnail"]);
        assert_eq!(missing(&azure, &usual).await, [""; 0]);
    }
}
