//! The subscriptions of reliable topics, as Danube's metadata records them.

use std::collections::BTreeMap;

use crate::wire::Record;

/// Danube's number for the subscription type `KeyShared`.
const KEY_SHARED_TYPE: u64 = 3;

pub struct Subscription {
    pub key: String,
    /// `/NAMESPACE/TOPIC`.
    pub topic: String,
    pub name: String,
    pub is_key_shared: bool,
}

pub fn reliable_subscriptions(records: &BTreeMap<String, Record>) -> Vec<Subscription> {
    let parse = |(key, record): (&String, &Record)| {
        let segments: Vec<&str> = key.split('/').collect();
        let ["", "topics", namespace, topic, "subscriptions", _, ..] = segments[..] else {
            return None;
        };
        let topic = format!("/{namespace}/{topic}");
        // A subscription's other keys, such as its cursor, lack this field.
        let name = record.value["subscription_name"].as_str()?.to_owned();
        let is_reliable = records.get(&format!("/topics{topic}/delivery"))?.value == "Reliable";
        is_reliable.then(|| Subscription {
            key: key.clone(),
            topic,
            name,
            is_key_shared: record.value["subscription_type"] == KEY_SHARED_TYPE,
        })
    };
    records.iter().filter_map(parse).collect()
}
