//! A scratch store is the prefix `/<name>`. Its mark is among the records of [`crate::checkpoint_records`].

use std::sync::Arc;

use driftless_core::endpoint::{ScratchStore, ScratchStoreFactory};
use driftless_core::model::PipelineId;
use driftless_core::source::BoxedFuture;
use etcd_client::{DeleteOptions, GetOptions, Txn, TxnOp};
use serde_json::Value;

use crate::config_keys::EtcdSettings;
use crate::connect::RecentEtcdConnection;
use crate::{EtcdCluster, checkpoint_records};

/// The keys of `storage:` with which an auth server logs in.
const LOGIN: [&str; 6] = [
    "insecure",
    "password_file",
    "tls_ca_file",
    "tls_cert_file",
    "tls_key_file",
    "username",
];

impl ScratchStoreFactory for EtcdCluster {
    fn create<'a>(
        &'a self,
        name: &'a str,
        mark: &'a str,
        standby: &'a Value,
    ) -> BoxedFuture<'a, ScratchStore> {
        Box::pin(async move {
            let marking =
                Txn::new().and_then([TxnOp::put(checkpoint_records::scratch(name), mark, None)]);
            self.write("mark a scratch prefix", marking).await?;

            let mut store = ScratchStore::new(Arc::new(EtcdSettings {
                prefix: Some(format!("/{name}")),
                options: self.options().clone(),
                recent: RecentEtcdConnection::default(),
            }));
            if let Some(standby) = standby.as_object() {
                store
                    .storage
                    .retain(|key, _| !LOGIN.contains(&key.as_str()));
                store.storage.extend(
                    standby
                        .clone()
                        .into_iter()
                        .filter(|(key, _)| LOGIN.contains(&key.as_str())),
                );
            } else if self
                .options()
                .peers
                .iter()
                .all(|peer| peer.starts_with("http:"))
            {
                store.storage.insert("insecure".to_owned(), true.into());
            }
            Ok(store)
        })
    }

    fn marked(&self) -> BoxedFuture<'_, Vec<(String, String)>> {
        Box::pin(async {
            let root = checkpoint_records::scratch("");
            let answer = self
                .ask("list the scratch prefixes", |live| {
                    live.get(root.clone(), GetOptions::new().with_prefix())
                })
                .await?;
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            Ok(answer
                .0
                .kvs
                .iter()
                .filter_map(|row| Some((text(row.key.strip_prefix(&root[..])?), text(&row.value))))
                .collect())
        })
    }

    fn remove<'a>(&'a self, name: &'a str) -> BoxedFuture<'a, ()> {
        let prefix = format!("/{name}");
        let records = checkpoint_records::PipelineRecordKeys::new(&PipelineId::new(name));
        let all_below = || Some(DeleteOptions::new().with_prefix());
        let removal = Txn::new().and_then([
            TxnOp::delete(records.pipeline(), None),
            TxnOp::delete(records.lanes(), all_below()),
            TxnOp::delete(checkpoint_records::control(&prefix), None),
            TxnOp::delete(checkpoint_records::scratch(name), None),
            TxnOp::delete(prefix, all_below()),
        ]);
        Box::pin(async {
            self.write("remove a scratch prefix", removal)
                .await
                .map(drop)
        })
    }
}
