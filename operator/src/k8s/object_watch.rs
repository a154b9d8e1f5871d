//! Notifies of the changes of single objects in which the operator owns a field.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{BoxStream, SelectAll};
use kube::Api;
use kube::api::DynamicObject;
use kube::runtime::watcher::{self, Event};
use tokio::time::sleep;

/// Bounds the rate of repairs if another controller undoes each one.
const DEBOUNCE: Duration = Duration::from_millis(50);

/// Watches on objects by name, which RBAC's `resourceNames` allow.
#[derive(Default)]
pub(crate) struct ObjectWatch(SelectAll<BoxStream<'static, ()>>);

impl ObjectWatch {
    /// Also watches the object `name`, which need not exist.
    pub(crate) fn add(&mut self, api: Api<DynamicObject>, name: &str) {
        let config = watcher::Config::default().fields(&format!("metadata.name={name}"));
        let changes = super::watch::events(api, config).filter_map(|event| async move {
            match event {
                Ok(Event::Apply(_) | Event::Delete(_) | Event::InitDone) => Some(()),
                Ok(Event::Init | Event::InitApply(_)) | Err(_) => None,
            }
        });

        self.0.push(changes.boxed());
    }

    /// Waits for the next change. One that a cancelled call has consumed is lost, so callers reconcile after each call.
    pub(crate) async fn next(&mut self) {
        if self.0.next().await.is_none() {
            return std::future::pending().await;
        }
        sleep(DEBOUNCE).await;
    }
}
