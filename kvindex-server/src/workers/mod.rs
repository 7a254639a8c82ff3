//! Keeps the registered workers equal to those of the configuration file (`static_workers`) and of Kubernetes
//! (`discovery`). Both propose their changes through `reconciler`.

pub(crate) mod discovery;
mod gauges;
mod reconciler;
mod static_workers;

pub(crate) use static_workers::StaticWorkers;
