//! Name conflict queries. Lictor never gives up its name, but a Serf agent queries the pool and yields if it loses the
//! vote.

use super::Core;
use super::queries::Question;
use crate::wire::serf::encode_conflict_response;

impl Core {
    pub(super) fn handle_conflict_query(&mut self, question: &Question) {
        let name = String::from_utf8_lossy(&question.payload).into_owned();
        // Both claimants would vote for themselves.
        if name == self.config.name {
            return;
        }
        let mut payload = Vec::new();
        match self.members.index_of(&name).and_then(|index| self.members.get(index)) {
            Some(slot) => {
                let (record, status) = (&slot.record, slot.status.number());
                let (address, versions) = (record.address(), record.versions());
                encode_conflict_response(record.name(), address, &record.tags(), status, versions, &mut payload);
            }
            None => return,
        }
        self.send_response(question, 0, &payload);
    }
}
