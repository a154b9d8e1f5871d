//! Generates the golden log of peering, with each kind of change.

use lictor_peering::{
    Dialing, Edit, Instance, MeshAccess, PeeredIntentions, Peering, PeeringChange, SetIntentions, TrustBundle,
};
use lictor_state::{ExtendedChange, ExtendedEnvelope, Store};
use lictor_types::command::Effect;
use lictor_types::{Action, SourceIntention, Timestamp, encoding};
use minicbor::bytes::ByteVec;
use serde_json::{from_value, json};

pub(super) fn write() -> (Vec<ByteVec>, Store) {
    let edit = |name: &str, edit| ExtendedChange::Peering(PeeringChange { name: name.into(), id: name.into(), edit });
    let create = |name: &str| {
        let dialing = Dialing { addresses: vec!["192.0.2.1:443".into()], sealed_secret: vec![1], ..Dialing::default() };
        let bundle =
            Some(TrustBundle { trust_domain: "peer.consul".into(), roots: vec!["PEM".into()], tls12_suites: None });
        let mut peering =
            Peering { name: name.into(), id: name.into(), dialing: Some(dialing), bundle, ..Peering::default() };
        peering.secrets.active = Some([2; 32].into());
        edit(name, Edit::Set(peering.into()))
    };
    let import = |service: &str| {
        let node = json!({"ID": "", "Node": "n1", "Address": "192.0.2.1", "Datacenter": "dc1"});
        let entry =
            from_value(json!({"Node": node, "Service": {"Service": service, "Port": 443}, "Checks": []})).unwrap();
        let mesh = Some(MeshAccess { sni: "name".into(), identities: vec!["identity".into()], protocol: "tcp".into() });
        edit(
            "east",
            Edit::Import { service: service.into(), stored: vec![Instance { entry, mesh }], removed: Vec::new() },
        )
    };
    let peers = [("east".to_owned(), vec![SourceIntention::new("web", Action::Allow)])].into();
    let intentions = PeeredIntentions { entry: from_value(json!({"Name": "db"})).unwrap(), peers };
    let mut store = Store::new();
    let mut log = Vec::new();
    for change in [
        create("east"),
        create("west"),
        import("web-sidecar-proxy"),
        import("old"),
        edit("east", Edit::Prune(vec!["old".into()])),
        edit("west", Edit::Remove),
        ExtendedChange::Intentions(SetIntentions { intentions, cas: None }.into()),
    ] {
        let envelope = ExtendedEnvelope::new(change, Timestamp(1), Timestamp(1));
        assert_eq!(store.apply_extended(&envelope).outcome.effect, Effect::Applied);
        log.push(encoding::encode(&envelope).into());
    }
    (log, store)
}
