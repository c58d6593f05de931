//! What guards a table's items: deletion protection, a KMS key, and point-in-time recovery. A replica gets those of its
//! source.

use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::types::PointInTimeRecoveryStatus;
use driftless_core::error::{Error, Result};
use driftless_core::model::CheckFinding;

use crate::connect::DynamoTableClient;
use crate::describe_table::{DynamoTableDescription, describe};
use crate::errors::{DynamoErrorCause, cause};

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TableProtection {
    pub against_deletion: bool,
    pub kms: bool,
    pub recovery: bool,
}

impl TableProtection {
    /// Reads that of a table; `None` if it does not exist.
    async fn read(access: &DynamoTableClient) -> Result<Option<Self>> {
        match describe(access, access.table()).await? {
            Some(table) => Self::of(access, &table).await.map(Some),
            None => Ok(None),
        }
    }

    async fn of(access: &DynamoTableClient, table: &DynamoTableDescription) -> Result<Self> {
        let ask = |client: Client| {
            client
                .describe_continuous_backups()
                .table_name(access.table())
                .send()
        };
        let backups = match access.try_send(ask).await? {
            Ok(answer) => answer.continuous_backups_description,
            // An emulator may lack the call. `check` names a missing right.
            Err(error)
                if matches!(
                    cause(&error),
                    DynamoErrorCause::Unsupported
                        | DynamoErrorCause::Unknown
                        | DynamoErrorCause::Denied
                ) =>
            {
                None
            }
            Err(error) => return Err(access.translate_error("read the continuous backups", &error)),
        };
        let status = backups.and_then(|all| {
            all.point_in_time_recovery_description?
                .point_in_time_recovery_status
        });
        Ok(Self {
            against_deletion: table.shape.protected,
            kms: table.shape.kms,
            recovery: status == Some(PointInTimeRecoveryStatus::Enabled),
        })
    }

    /// Returns what the destination `access` must have: what its source has, and what is configured. A restore must not
    /// wait for a lost source, so a silent one counts as unprotected until `check` can compare the two.
    pub(crate) async fn wanted(access: &DynamoTableClient) -> Self {
        let options = access.options();
        let mut wanted = Self::default();
        if let Some(source) = options.source.as_deref().map(DynamoTableClient::new) {
            let read =
                tokio::time::timeout(options.timing.limits.answer, Box::pin(Self::read(&source)))
                    .await;
            match read.unwrap_or_else(|_| Err(Error::transient("it is silent"))) {
                Ok(found) => wanted = found.unwrap_or_default(),
                Err(error) => {
                    tracing::warn!(%error, "cannot ask how the source's table is protected")
                }
            }
        }

        wanted.kms |= options.kms_key.is_some();
        wanted.recovery |= options.recoverable;
        wanted
    }
}

/// Returns a warning for each protection that an existing destination lacks.
pub(crate) async fn findings(
    access: &DynamoTableClient,
    table: &DynamoTableDescription,
) -> Result<Vec<CheckFinding>> {
    let (wanted, found) = tokio::join!(
        TableProtection::wanted(access),
        TableProtection::of(access, table)
    );
    let found = found?;

    let options = access.options();
    let key = options
        .kms_key
        .as_ref()
        .map(|key| format!(",KMSMasterKeyId={key}"))
        .unwrap_or_default();
    let all = [
        (
            wanted.against_deletion && !found.against_deletion,
            "deletion protection",
            options.command("update-table", "--deletion-protection-enabled"),
        ),
        (
            wanted.kms && !found.kms,
            "a KMS key",
            options.command(
                "update-table",
                &format!("--sse-specification Enabled=true,SSEType=KMS{key}"),
            ),
        ),
        (
            wanted.recovery && !found.recovery,
            "point-in-time recovery",
            options.command(
                "update-continuous-backups",
                "--point-in-time-recovery-specification PointInTimeRecoveryEnabled=true",
            ),
        ),
    ];
    let lacking = all.into_iter().filter(|(is_lacking, ..)| *is_lacking);
    Ok(lacking
        .map(|(_, what, command)| {
            CheckFinding::warning(
                format!("table {} lacks {what}, unlike its source", options.table),
                command,
            )
        })
        .collect())
}
