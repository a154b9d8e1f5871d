//! Serves a large KV listing in pages, so that neither a server nor an agent holds all of it.
//!
//! Invariant
//! - All pages of a listing show one state under one set of permissions, which the server retains from one page to the next.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use lictor_rpc::extension::{ExtendedAnswer, ExtendedRead, InquiryResponse, KvCursor};
use lictor_rpc::limits::offload;
use lictor_runtime::Rng;
use lictor_state::Store;
use lictor_state::access::Authorized;
use lictor_state::published::Published;
use lictor_types::error::ErrorKind;
use lictor_types::{ApiError, Query};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::shared::Shared;

/// A listing up to this size is one response, which equal ones can share.
pub(crate) const UNPAGED_BYTES_MAX: usize = 4 << 20;
const PAGE_BYTES: usize = 512 << 10;
/// How long a state is retained without a request for the next page.
const IDLE_LIMIT: Duration = Duration::from_secs(60);
/// Beyond this, the listing that has been idle longest is dropped.
const OPEN_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

pub(crate) struct KvListings {
    /// The unfinished ones by their random IDs, and when each was last read.
    open: Mutex<LruCache<u64, (Arc<Listing>, Instant)>>,
    published: Arc<Published>,
    rng: Arc<dyn Rng>,
}

struct Listing {
    store: Arc<Store>,
    query: Authorized<Query>,
}

impl KvListings {
    pub(crate) fn new(shared: &Shared) -> Self {
        Self {
            open: Mutex::new(LruCache::sparse(OPEN_MAX)),
            published: Arc::clone(&shared.published),
            rng: Arc::clone(&shared.rng),
        }
    }

    /// Reads the first page of `query`, or the one at `cursor`.
    pub(crate) async fn page(&self, query: Authorized<Query>, cursor: Option<KvCursor>) -> InquiryResponse {
        if !is_listing(query.get()) {
            return Err(ApiError::bad_request("only a KV listing has pages"));
        }

        let is_first = cursor.is_none();
        let mut cursor = cursor.unwrap_or_default();
        if is_first {
            cursor.listing = self.rng.next_u64();
        }

        let retained = self.open.lock().get(&cursor.listing).map(|(listing, _)| Arc::clone(listing));
        let is_lost = !is_first && retained.is_none();
        let listing = retained.unwrap_or_else(|| Arc::new(Listing { store: self.published.load(), query }));
        let Listing { store, query } = &*listing;

        let (page, next) = store.answer_page(query, &cursor.start, PAGE_BYTES);
        // Any server can continue a listing if that leaves out nothing.
        if is_lost && (page.index != cursor.index || !query.reads_entire_prefix()) {
            return Err(ApiError::new(ErrorKind::Unavailable, "the listing was interrupted; request it again"));
        }

        // The header of the response precedes all pages.
        let may_be_filtered = is_first && !query.reads_entire_prefix();
        let is_filtered =
            page.filtered || (may_be_filtered && offload::run(true, || store.is_listing_filtered(query)).await?);

        let cursor = if let Some(start) = next {
            self.retain(cursor.listing, listing);
            cursor.index = page.index;
            cursor.start = start;
            Some(cursor)
        } else {
            self.open.lock().pop(&cursor.listing);
            None
        };

        let mut read = ExtendedRead::new(page.index, ExtendedAnswer::KvPage(Box::new(page.answer), cursor));
        read.filtered_by_acls = is_filtered;
        Ok(read)
    }

    fn retain(&self, id: u64, listing: Arc<Listing>) {
        self.open.lock().put(id, (listing, Instant::now()));
    }

    /// Frees the states of abandoned listings, until cancelled.
    pub(crate) async fn expire(self: Arc<Self>) {
        loop {
            sleep(IDLE_LIMIT / 4).await;
            self.open.lock().retain(|_, (_, read_at)| read_at.elapsed() < IDLE_LIMIT);
        }
    }
}

pub(crate) fn is_listing(query: &Query) -> bool {
    matches!(query, Query::KvList(_) | Query::KvKeys(_))
}
