//! A text notation for histories in tests.
//!
//! Operations are separated by `;`. Each ends with its time, `@began-ended`, or `@began-` if the outcome is unknown:
//! `put k v`, `put k v#7` (its index), `cas k old new yes|no` (`-` is no value), `del k`, `delcas k old yes|no`,
//! `get k v`, `list k=v,k=v`, and for locks `acquire s 1|yes|no`, `release s yes|no`, `end s`, `holder s|- 1`.
//!
//! A transaction is its steps in brackets and its outcome: `[ set k v , cas k old new , del k , is k v|- , list ] no`,
//! or `yes` and what each of its lists found: `yes k=v,k=v | k=v`. For the catalog: `reg n/i v`, `dereg n/i`, `dereg n`,
//! `all n/i=v,n/i=v`.

use std::collections::BTreeMap;

use super::catalog::{Catalog, CatalogInput, CatalogOutput, Instance};
use super::models::{Entry, KeyValue, KvInput, KvOutput, KvStep, Lock, LockInput, LockOutput};
use super::{Model, Operation};

fn operations<M: Model>(text: &str, read: impl Fn(&[&str]) -> (M::Input, Option<M::Output>)) -> Vec<Operation<M>> {
    let each = text.split(';').map(str::trim).filter(|it| !it.is_empty());
    each.map(|operation| {
        let (what, when) = operation.split_once('@').unwrap_or_else(|| panic!("{operation:?} has no time"));
        let (began, ended) = when.trim().split_once('-').unwrap_or_else(|| panic!("{operation:?} has no end"));
        let time = |text: &str| text.parse().unwrap_or_else(|_| panic!("{text:?} in {operation:?} is no time"));
        let parts: Vec<&str> = what.split_whitespace().collect();
        let (input, output) = read(&parts);
        let ended = (!ended.is_empty()).then(|| time(ended));
        Operation { input, output: output.filter(|_| ended.is_some()), began: time(began), ended }
    })
    .collect()
}

fn entry(text: &str) -> Entry {
    match text.split_once('#') {
        Some((value, index)) => Entry { value: value.into(), index: Some(index.parse().expect("an index")) },
        None => Entry { value: text.into(), index: None },
    }
}

fn value(text: &str) -> Option<String> {
    (text != "-").then(|| text.to_owned())
}

fn done(parts: &[&str], at: usize) -> Option<KvOutput> {
    parts.get(at).map(|part| match *part {
        "yes" => KvOutput::Done,
        "no" => KvOutput::NotApplied,
        other => panic!("{other:?} is neither yes nor no"),
    })
}

fn pairs(parts: &[&str]) -> BTreeMap<String, String> {
    let pairs = parts.iter().flat_map(|part| part.split(','));
    let pairs = pairs.map(|pair| pair.split_once('=').expect("key=value"));
    pairs.map(|(key, value)| (key.into(), value.into())).collect()
}

fn transaction(parts: &[&str]) -> (KvInput, Option<KvOutput>) {
    let end = parts.iter().position(|part| *part == "]").expect("a transaction ends");
    let steps = parts[..end].split(|part| *part == ",").map(|step| match step {
        ["set", key, new] => KvStep::Set((*key).into(), entry(new)),
        ["cas", key, old, new] => KvStep::Cas((*key).into(), value(old), entry(new)),
        ["del", key] => KvStep::Delete((*key).into()),
        ["is", key, expected] => KvStep::Is((*key).into(), value(expected)),
        ["list"] => KvStep::List,
        other => panic!("{other:?} is no step of a transaction"),
    });
    let steps: Vec<KvStep> = steps.collect();
    let lists = steps.iter().filter(|step| **step == KvStep::List).count();
    let output = match &parts[end + 1..] {
        [] => None,
        ["no"] => Some(KvOutput::NotApplied),
        ["yes", found @ ..] => {
            let found: Vec<_> = found.split(|part| *part == "|").take(lists).map(pairs).collect();
            assert_eq!(found.len(), lists, "what each list found is divided by |");
            Some(KvOutput::Found(found))
        }
        other => panic!("{other:?} is not what becomes of a transaction"),
    };
    (KvInput::Transaction(steps), output)
}

/// A history of the catalog.
pub fn history_of_catalog(text: &str) -> Vec<Operation<Catalog>> {
    let instance = |text: &str| -> Instance {
        let (node, id) = text.split_once('/').unwrap_or_else(|| panic!("{text:?} is no node/instance"));
        (node.into(), id.into())
    };
    operations(text, |parts| match parts {
        ["reg", address, content] => {
            (CatalogInput::Register(instance(address), (*content).into()), Some(CatalogOutput::Done))
        }
        ["dereg", address] if address.contains('/') => {
            (CatalogInput::Deregister(instance(address)), Some(CatalogOutput::Done))
        }
        ["dereg", node] => (CatalogInput::DeregisterNode((*node).into()), Some(CatalogOutput::Done)),
        ["all", all @ ..] => {
            let all = pairs(all).into_iter().map(|(address, content)| (instance(&address), content)).collect();
            (CatalogInput::Instances, Some(CatalogOutput::Registered(all)))
        }
        other => panic!("{other:?} is no operation on the catalog"),
    })
}

/// A history of keys.
pub fn history_of_keys(text: &str) -> Vec<Operation<KeyValue>> {
    operations(text, |parts| match parts {
        ["put", key, new] => (KvInput::Put((*key).into(), entry(new)), Some(KvOutput::Done)),
        ["cas", key, old, new, ..] => (KvInput::Cas((*key).into(), value(old), entry(new)), done(parts, 4)),
        ["del", key] => (KvInput::Delete((*key).into()), Some(KvOutput::Done)),
        ["delcas", key, old, ..] => (KvInput::DeleteCas((*key).into(), (*old).into()), done(parts, 3)),
        ["get", key, read] => (KvInput::Get((*key).into()), Some(KvOutput::Value(value(read)))),
        ["list", all @ ..] => (KvInput::List, Some(KvOutput::All(pairs(all)))),
        ["[", rest @ ..] => transaction(rest),
        other => panic!("{other:?} is no operation on keys"),
    })
}

/// A history of a lock.
pub fn history_of_locks(text: &str) -> Vec<Operation<Lock>> {
    operations(text, |parts| match parts {
        ["acquire", session, rest @ ..] => {
            let output = rest.first().map(|part| match *part {
                "no" => LockOutput::Refused,
                "yes" => LockOutput::Granted(None),
                token => LockOutput::Granted(Some(token.parse().expect("a token"))),
            });
            (LockInput::Acquire((*session).into()), output)
        }
        ["release", session, rest @ ..] => {
            let output = rest.first().map(|part| if *part == "yes" { LockOutput::Done } else { LockOutput::Refused });
            (LockInput::Release((*session).into()), output)
        }
        ["end", session] => (LockInput::Invalidate((*session).into()), Some(LockOutput::Done)),
        ["holder", session, token] => {
            (LockInput::Holder, Some(LockOutput::Held(value(session), token.parse().expect("a token"))))
        }
        other => panic!("{other:?} is no operation on a lock"),
    })
}
