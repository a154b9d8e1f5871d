//! A fake Kubernetes API server for the unit tests of the operator and the plugin. It stores objects by path, and records writes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

use http::{Method, Request, Response};
use http_body_util::BodyExt;
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};

/// The fake API server. Clones share its storage.
#[derive(Clone, Default)]
pub struct FakeApi(Arc<Mutex<Stored>>);

#[derive(Default)]
struct Stored {
    objects: BTreeMap<String, Value>,
    /// The JSON of the objects that were read since their last change. Encoding is slow in an unoptimised build.
    encoded: BTreeMap<String, String>,
    /// The last server-side apply, by path and query, which holds the field manager.
    applied: BTreeMap<(String, String), Value>,
    changes: u64,
    writes: Vec<String>,
    refused: BTreeMap<String, String>,
    refused_field: Option<String>,
    hanging: Option<String>,
    /// How many more writes the client lives for.
    writes_left: Option<usize>,
    /// The calls that fail, counted from the next one.
    failing: Range<usize>,
    maintains_metadata: bool,
}

impl FakeApi {
    /// A client of this API server.
    pub fn client(&self) -> Client {
        let api = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let api = api.clone();
            async move {
                let (parts, body) = request.into_parts();
                let hangs = api.stored().hanging.as_ref().is_some_and(|part| parts.uri.path().contains(part));
                // A watch reports no change.
                if hangs || parts.uri.query().is_some_and(|query| query.contains("watch=true")) {
                    std::future::pending::<()>().await;
                }
                let bytes = body.collect().await.expect("a complete body").to_bytes();
                let body = if bytes.is_empty() { Value::Null } else { serde_json::from_slice(&bytes).expect("JSON") };
                // An Event changes no state.
                let is_alive = api.admits(parts.method != Method::GET && !parts.uri.path().ends_with("/events"));
                let (code, response) = match (is_alive, &parts.method) {
                    (true, &Method::GET) => api.stored().get(&parts),
                    (true, _) => encode(api.stored().write(&parts, body)),
                    (false, _) => encode(error_status(503, "killed")),
                };
                let response = Response::builder().status(code).body(Body::from(response.into_bytes()));
                Ok::<_, std::convert::Infallible>(response.expect("a legal response"))
            }
        });
        Client::new(service, "default")
    }

    /// Seeds `object` at `path` without recording a write.
    pub fn hold(&self, path: &str, object: Value) {
        let mut stored = self.stored();
        if stored.objects.get(path) != Some(&object) {
            stored.store(path.to_owned(), object);
        }
    }

    /// Rejects further writes to `path` with the given message.
    pub fn refuse(&self, path: &str, message: &str) {
        self.stored().refused.insert(path.to_owned(), message.to_owned());
    }

    /// Rejects every write that has the field at this JSON pointer, as a CRD's schema may.
    #[doc(hidden)]
    pub fn refuse_field(&self, pointer: &str) {
        self.stored().refused_field = Some(pointer.to_owned());
    }

    /// Never responds to requests whose path contains `part`.
    pub fn hang(&self, part: &str) {
        self.stored().hanging = Some(part.to_owned());
    }

    /// Responds to new requests again after [`Self::hang`].
    pub fn resume(&self) {
        self.stored().hanging = None;
    }

    /// Fails every call after this many writes, as if the client had been killed. `None` revives it.
    pub fn kill_after(&self, writes: Option<usize>) {
        self.stored().writes_left = writes;
    }

    /// Fails these calls, of which the next one is 0.
    pub fn fail_calls(&self, calls: Range<usize>) {
        self.stored().failing = calls;
    }

    /// From now on, a changed `spec` raises `metadata.generation`, and finalizers delay a deletion.
    pub fn maintain_metadata(&self) {
        self.stored().maintains_metadata = true;
    }

    /// Whether a call succeeds, which may also be to another fake.
    pub fn admits(&self, is_write: bool) -> bool {
        let mut stored = self.stored();
        let is_alive = stored.writes_left != Some(0) && !stored.failing.contains(&0);
        stored.failing = stored.failing.start.saturating_sub(1)..stored.failing.end.saturating_sub(1);
        stored.writes_left = stored.writes_left.map(|left| left.saturating_sub(is_write.into()));
        is_alive
    }

    /// Counts resource versions from the start again, as a restored etcd does.
    pub fn rewind(&self) {
        self.stored().changes = 0;
    }

    /// Deletes the object at `path`.
    pub fn lose(&self, path: &str) {
        self.stored().objects.remove(path).expect("it was there");
    }

    /// The object at `path`.
    pub fn object(&self, path: &str) -> Option<Value> {
        self.stored().objects.get(path).cloned()
    }

    /// Whether there is an object at `path`.
    pub fn contains(&self, path: &str) -> bool {
        self.stored().objects.contains_key(path)
    }

    /// Reads the object at `path` without copying it. `read` must not use the API server.
    pub fn read<T>(&self, path: &str, read: impl FnOnce(&Value) -> T) -> Option<T> {
        self.stored().objects.get(path).map(read)
    }

    /// The objects of the collection at `path`.
    pub fn objects_in(&self, path: &str) -> BTreeMap<String, Value> {
        self.stored().below(&format!("{path}/")).map(|(path, object)| (path.clone(), object.clone())).collect()
    }

    /// All objects. Each change bumps an object's `resourceVersion`.
    pub fn objects(&self) -> BTreeMap<String, Value> {
        self.stored().objects.clone()
    }

    /// Write requests since the last call, in order.
    pub fn take_writes(&self) -> Vec<String> {
        std::mem::take(&mut self.stored().writes)
    }

    fn stored(&self) -> MutexGuard<'_, Stored> {
        self.0.lock().expect("not poisoned")
    }
}

impl Stored {
    fn below<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = (&'a String, &'a Value)> {
        self.objects.range(prefix.to_owned()..).take_while(move |(path, _)| path.starts_with(prefix))
    }

    fn get(&mut self, request: &http::request::Parts) -> (u16, String) {
        let (path, query) = (request.uri.path(), request.uri.query().unwrap_or_default());
        let path = path.strip_suffix("/status").unwrap_or(path);
        if self.objects.contains_key(path) {
            return (200, self.encoded(path));
        }
        let Some(paths) = self.list(path, query) else { return encode(error_status(404, "NotFound")) };
        let items = paths.iter().map(|path| self.encoded(path)).collect::<Vec<_>>().join(",");
        let metadata = json!({ "resourceVersion": self.changes.to_string() });
        (200, format!(r#"{{"apiVersion":"v1","kind":"List","metadata":{metadata},"items":[{items}]}}"#))
    }

    fn encoded(&mut self, path: &str) -> String {
        self.encoded.entry(path.to_owned()).or_insert_with(|| self.objects[path].to_string()).clone()
    }

    fn write(&mut self, request: &http::request::Parts, body: Value) -> (u16, Value) {
        let (method, query) = (&request.method, request.uri.query().unwrap_or_default());
        let path = request.uri.path();
        let mut path = path.strip_suffix("/status").unwrap_or(path).to_owned();

        if method == Method::POST && !path.ends_with("/eviction") {
            path = format!("{path}/{}", body["metadata"]["name"].as_str().expect("a name"));
        }
        self.writes.push(format!("{method} {path}"));
        if let Some(message) =
            self.refused.get(&path).or(self.refused_field.as_ref().filter(|it| body.pointer(it).is_some()))
        {
            return error_status(422, message);
        }
        let before = self.objects.get(&path);
        let version = &body["metadata"]["resourceVersion"];
        if version.is_string() && before.is_some_and(|before| before["metadata"]["resourceVersion"] != *version) {
            return error_status(409, "Conflict");
        }
        match *method {
            Method::POST if path.ends_with("/eviction") => {
                self.delete(path.trim_end_matches("/eviction"), &body["deleteOptions"])
            }
            Method::DELETE => self.delete(&path, &body),
            Method::POST if before.is_some() => error_status(409, "AlreadyExists"),
            Method::POST => (201, self.store(path, body)),
            Method::PUT if before.is_none() => error_status(404, "NotFound"),
            Method::PUT => (200, self.store(path, body)),
            Method::PATCH if body.is_array() => {
                let mut object = before.cloned().unwrap_or_default();
                let operations: json_patch::Patch = serde_json::from_value(body).expect("a JSON patch");
                match json_patch::patch(&mut object, &operations) {
                    Ok(()) => (200, self.store(path, object)),
                    Err(error) => error_status(422, &error.to_string()),
                }
            }
            Method::PATCH => {
                let is_apply = request.headers[http::header::CONTENT_TYPE] == "application/apply-patch+yaml";
                self.patch(path, is_apply.then_some(query), body)
            }
            _ => error_status(405, "MethodNotAllowed"),
        }
    }

    /// The paths in the collection at `path`, if it is one. Understands selectors of the forms `key=value` and `key!=value`.
    fn list(&self, path: &str, query: &str) -> Option<Vec<String>> {
        let segments: Vec<&str> = path.split('/').skip(if path.starts_with("/apis/") { 4 } else { 3 }).collect();
        let ([plural] | ["namespaces", _, plural]) = segments[..] else { return None };
        let selector = query.split('&').find_map(|pair| pair.strip_prefix("labelSelector=")).unwrap_or_default();
        let selector = selector.replace("%2F", "/");
        let is_listed = |(at, object): &(&String, &Value)| {
            let parent = at.rsplit_once('/').map_or("", |(parent, _)| parent);
            let mut required = selector.split("%2C").filter_map(|pair| pair.split_once("%3D"));
            (parent == path || segments.len() == 1 && parent.ends_with(&format!("/{plural}")))
                && required.all(|(key, value)| match key.strip_suffix("%21") {
                    Some(key) => object["metadata"]["labels"][key] != value,
                    None => object["metadata"]["labels"][key] == value,
                })
        };
        let prefix = if segments.len() == 1 { "" } else { path };
        Some(self.below(prefix).filter(is_listed).map(|(path, _)| path.clone()).collect())
    }

    fn delete(&mut self, path: &str, options: &Value) -> (u16, Value) {
        let Some(object) = self.objects.get(path) else { return error_status(404, "NotFound") };
        let uid = &options["preconditions"]["uid"];
        if uid.is_string() && *uid != object["metadata"]["uid"] {
            return error_status(409, "Conflict");
        }
        if self.maintains_metadata && object["metadata"]["finalizers"][0].is_string() {
            let mut object = object.clone();
            object["metadata"]["deletionTimestamp"] = json!("2030-01-01T00:00:00Z");
            return (200, self.store(path.to_owned(), object));
        }
        (200, self.objects.remove(path).expect("it is there"))
    }

    /// A merge patch. An apply by `manager` also removes the fields that only its previous apply had.
    fn patch(&mut self, path: String, manager: Option<&str>, body: Value) -> (u16, Value) {
        let before = self.objects.get(&path).cloned();
        let mut after = before.clone().unwrap_or_else(|| json!({}));
        if let Some(manager) = manager
            && let Some(previous) = self.applied.insert((path.clone(), manager.to_owned()), body.clone())
        {
            retract(&mut after, &previous, &body);
        }
        json_patch::merge(&mut after, &body);
        if before.as_ref() == Some(&after) { (200, after) } else { (200, self.store(path, after)) }
    }

    fn store(&mut self, path: String, mut object: Value) -> Value {
        self.changes += 1;
        object["metadata"]["resourceVersion"] = json!(self.changes.to_string());
        if object["metadata"]["uid"].is_null() {
            object["metadata"]["uid"] = json!(format!("uid-{}", self.changes));
        }
        self.encoded.remove(&path);
        if self.maintains_metadata {
            let before = self.objects.remove(&path).unwrap_or_default();
            if before["spec"] != object["spec"] {
                let generation = before["metadata"]["generation"].as_i64().unwrap_or_default();
                object["metadata"]["generation"] = json!(generation + 1);
            }
            if object["metadata"]["deletionTimestamp"].is_string() && object["metadata"]["finalizers"][0].is_null() {
                return object;
            }
        }
        self.objects.insert(path, object.clone());
        object
    }
}

fn encode((code, body): (u16, Value)) -> (u16, String) {
    (code, body.to_string())
}

fn error_status(code: u16, reason: &str) -> (u16, Value) {
    (
        code,
        json!({ "apiVersion": "v1", "kind": "Status", "status": "Failure", "reason": reason, "message": reason, "code": code }),
    )
}

fn retract(object: &mut Value, previous: &Value, now: &Value) {
    let (Some(object), Some(previous)) = (object.as_object_mut(), previous.as_object()) else { return };
    for (key, previous) in previous {
        match (object.get_mut(key), now.get(key)) {
            (Some(value), Some(now)) => retract(value, previous, now),
            _ => drop(object.remove(key)),
        }
    }
}
