//! What the state reports while it applies an entry.

use kvindex_core::internal::{ChangeEvent, ShardWriter};
use kvindex_core::state::{StreamStamp, WorkerStreams};
use kvindex_core::{Command, Outcome, StreamId, WorkerId};
use kvindex_net::catch_panic;

use super::registry::RegisteredWorker;

/// The receiver of a state's events. A panic in it is caught, and changes nothing in the state.
pub trait Observer {
    /// Handles one event.
    fn observe(&mut self, event: Event<'_>);
}

/// A step in applying an entry or importing a snapshot.
///
/// A command of the index causes `Applying`, any number of `Changed`, and then `Applied`, or
/// `Panicked` if it fails. Its shard may be locked until the next `Unlocked`, so an observer should
/// only collect these events, and take its own locks then.
#[derive(Clone, Copy)]
pub enum Event<'a> {
    /// A command is about to be applied to this shard.
    Applying(&'a Command, &'a ShardWriter<'a>),
    /// The command has changed the index.
    Changed(ChangeEvent<'a>),
    /// The command was applied to this shard.
    Applied(&'a Command, &'a ShardWriter<'a>, &'a Outcome),
    /// The command has panicked. The shard was rebuilt, without the blocks of these workers.
    Panicked(&'a ShardWriter<'a>, &'a [WorkerStreams]),
    /// Queries can read the shard again.
    Unlocked,
    /// A worker is about to enter the registry, or to replace its earlier definition there.
    Registering(&'a RegisteredWorker),
    /// A snapshot has replaced the worker's blocks.
    Imported(&'a RegisteredWorker),
    /// A worker's streams have ended, because it was removed or has become another engine.
    StreamsEnded(&'a WorkerId),
    /// A worker was added, replaced or removed. Contains its earlier entry, if it had one.
    RegistryChanged(Option<&'a RegisteredWorker>),
    /// A pushed batch was refused, because it does not follow the one in this stamp.
    PushRefused(&'a StreamId, &'a StreamStamp),
    /// The observer itself has panicked with this message, at the previous event.
    ObserverPanicked(&'a str),
}

/// Passes an event to an observer. This is the only way by which the state calls other code.
pub(super) fn report(observer: &mut dyn Observer, event: Event<'_>) {
    if let Err(panic) = catch_panic(|| observer.observe(event)) {
        let message = panic.to_string();
        // An observer that cannot even handle this has no other way to be told.
        _ = catch_panic(|| observer.observe(Event::ObserverPanicked(&message)));
    }
}
