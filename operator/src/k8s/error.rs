//! Errors of the Kubernetes API, worded for a status or a log line.

use lictor_runtime::error_chain::causes;

/// A call to the API server failed.
#[derive(Debug, thiserror::Error)]
#[error("failed to {operation}{hint}")]
pub(crate) struct ApiError {
    operation: String,
    hint: &'static str,
    #[source]
    source: Box<kube::Error>,
}

impl ApiError {
    /// For `map_err`: the error of `verb` on the object `name`.
    pub(crate) fn of(verb: &str, name: &str) -> impl FnOnce(kube::Error) -> Self + use<> {
        let operation = format!("{verb} {name}");
        |source| {
            let is_rbac = matches!(&source, kube::Error::Api(status) if status.code == 403)
                && brief(&source).contains("in the namespace");
            let hint = if is_rbac { " (is the namespace in the chart's datacenterNamespaces?)" } else { "" };
            Self { operation, hint, source: Box::new(source) }
        }
    }
}

/// The causes of an error in one line, outermost first.
pub(crate) fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut messages = Vec::new();
    for cause in causes(error) {
        messages.push(describe(cause));
        // The causes of an API error repeat its message and add a dump of the response.
        if matches!(as_kube_error(cause), Some(kube::Error::Api(_))) {
            break;
        }
    }
    messages.join(": ")
}

fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    as_kube_error(error).map_or_else(|| error.to_string(), brief)
}

fn as_kube_error<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a kube::Error> {
    error.downcast_ref::<kube::Error>().or_else(|| error.downcast_ref::<Box<kube::Error>>().map(|boxed| &**boxed))
}

/// The first line of an API error. The remaining lines are a dump of the object.
pub(crate) fn brief(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.lines().next().unwrap_or_default().to_owned(),
        other => other.to_string(),
    }
}
