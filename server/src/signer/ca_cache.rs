//! Caches the CA with its unsealed keys, because parsing them costs as much as a signature.

use std::sync::Arc;

use lictor_identity::{MeshCa, SealKey};
use lictor_types::ApiError;
use lictor_types::ca::CaRecord;
use parking_lot::Mutex;

use crate::leader::ca;

#[derive(Default)]
pub(super) struct SignerCache(Mutex<Option<(CaRecord, Arc<MeshCa>)>>);

impl SignerCache {
    /// Compares the complete record, because a restore can bring another CA with the same indexes.
    pub(super) fn get(&self, record: &CaRecord, seal: &SealKey) -> Result<Arc<MeshCa>, ApiError> {
        let mut cached = self.0.lock();
        if let Some((cached_record, signer)) = &*cached
            && cached_record == record
        {
            return Ok(Arc::clone(signer));
        }

        let signer = Arc::new(ca::opened(record, seal)?);
        *cached = Some((record.clone(), Arc::clone(&signer)));
        Ok(signer)
    }
}
