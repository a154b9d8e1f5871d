//! Equal large responses share their bytes, and are encoded and compressed once.
//!
//! One change wakes all watchers of a prefix or a service. Each is authorized and reads for itself, and only results that
//! turn out equal are shared, so no caller can get another's.

use std::collections::VecDeque;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use lictor_rpc::limits::{fair_queue, offload};
use lictor_runtime::Tasks;
use lictor_types::{Answer, ApiError};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// Smaller bodies cost less to repeat than to share.
pub(crate) const SHARED_FROM: usize = 64 * 1024;
/// The watchers of one change are served together, so a few recent bodies are enough.
const RETAINED_MAX: usize = 16;
const RETAINED_BYTES_MAX: usize = 16 * 1024 * 1024;
const RETAINED_FOR: Duration = Duration::from_secs(10);

/// The latest large bodies.
pub(crate) struct SharedBodies {
    /// Newest first.
    recent: Arc<Mutex<VecDeque<Arc<SharedBody>>>>,
    tasks: Tasks,
}

/// It counts against the memory budget of its first reader.
pub(crate) struct SharedBody {
    pub(crate) plain: Bytes,
    /// The result that it encodes, and whether it is pretty-printed.
    source: Option<(Answer, bool)>,
    gzip: OnceCell<Option<Bytes>>,
}

impl SharedBodies {
    pub(crate) fn new(tasks: &Tasks) -> Self {
        Self { recent: Arc::default(), tasks: tasks.clone() }
    }

    /// The body that was recently encoded from an equal result.
    pub(crate) fn encoded_from(&self, source: &(Answer, bool)) -> Option<Bytes> {
        self.recent.lock().iter().find(|body| body.source.as_ref() == Some(source)).map(|body| body.plain.clone())
    }

    /// Returns the recent body that equals `plain`, or adds one.
    ///
    /// # Errors
    /// The memory budget is exhausted.
    pub(crate) fn share(&self, plain: Bytes, source: Option<(Answer, bool)>) -> Result<Arc<SharedBody>, ApiError> {
        let mut recent = self.recent.lock();
        if let Some(body) = recent.iter().find(|body| std::ptr::eq(&*body.plain, &*plain) || body.plain == plain) {
            return Ok(Arc::clone(body));
        }

        let body =
            Arc::new(SharedBody { plain: fair_queue::hold_until_written(plain)?, source, gzip: OnceCell::new() });
        if body.plain.len() > RETAINED_BYTES_MAX {
            return Ok(body);
        }

        if recent.is_empty() {
            let recent = Arc::clone(&self.recent);
            self.tasks.spawn(async move {
                tokio::time::sleep(RETAINED_FOR).await;
                recent.lock().clear();
            });
        }
        recent.push_front(Arc::clone(&body));
        while recent.len() > RETAINED_MAX
            || recent.iter().map(|body| body.plain.len()).sum::<usize>() > RETAINED_BYTES_MAX
        {
            recent.pop_back();
        }
        Ok(body)
    }
}

impl SharedBody {
    /// `None` if CPU or memory are short. Every client accepts the plain body then.
    pub(crate) async fn gzip(&self) -> Option<Bytes> {
        let compress = || {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(&self.plain).and_then(|()| encoder.finish()).ok()
        };
        let first = || async {
            let compressed = offload::run(true, compress).await.ok()??;
            fair_queue::hold_until_written(compressed.into()).ok()
        };

        fair_queue::give_back();
        self.gzip.get_or_init(first).await.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use axum::body::Body;
    use http::Request;
    use http_body_util::BodyExt;
    use lictor_rpc::testing::at;

    use super::*;
    use crate::testing::Tested;

    #[tokio::test]
    async fn only_equal_responses_share_their_plain_and_compressed_bytes() {
        let keys = |letter: &str| at(1, Answer::Keys(vec![letter.repeat(1000); 100]));
        let api = Tested::responding(keys("a"));
        let get = async |encoding: &str| {
            let request = Request::get("/v1/kv/?keys").header("accept-encoding", encoding).body(Body::empty()).unwrap();
            api.answer(request).await.into_body().collect().await.unwrap().to_bytes()
        };

        let plain = get("identity").await;
        let compressed = get("gzip").await;
        assert_eq!(get("identity").await.as_ptr(), plain.as_ptr());
        assert_eq!(get("br, gzip").await.as_ptr(), compressed.as_ptr());

        let mut decompressed = Vec::new();
        flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut decompressed).unwrap();
        assert_eq!(decompressed, plain);

        *api.fake.reads.lock() = vec![keys("b")];
        assert!(get("identity").await.starts_with(b"[\"bb"));
    }
}
