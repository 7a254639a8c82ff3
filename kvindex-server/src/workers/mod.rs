//! Keeps the registered workers in sync with the configuration file (`static_workers`) and
//! Kubernetes (`discovery`). Both propose their changes through `reconciler`.

pub(crate) mod discovery;
mod gauges;
mod reconciler;
mod static_workers;

pub(crate) use static_workers::StaticWorkers;
