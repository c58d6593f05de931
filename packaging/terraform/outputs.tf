locals {
  annotations = {
    for name, role in aws_iam_role.pod : name => var.identity == "irsa" ? { "eks.amazonaws.com/role-arn" = role.arn } : {}
  }
}

output "driftless_values" {
  description = "Values for the chart of driftless."
  value = yamlencode({
    serviceAccount = { name = var.service_accounts.driftless, annotations = local.annotations.driftless }
  })
}

output "teleport_values" {
  description = "Values for the standby's release of `teleport-cluster`."
  value = yamlencode({
    serviceAccount = { name = var.service_accounts.auth_servers }
    auth           = { annotations = { serviceAccount = local.annotations.auth_servers } }
  })
}

output "backup_reader_role" {
  description = "The role that reads the backup if the cluster's account is lost. It is in the account of the backup."
  value       = one(aws_iam_role.backup_reader[*].arn)
}

output "restore_role" {
  description = "The role for `driftless restore` in the cluster's account."
  value       = one(aws_iam_role.restore[*].arn)
}

output "dns_switch" {
  description = "While this object exists, the cluster's name leads to the standby."
  value       = one([for bucket in aws_s3_bucket.switch : "s3://${bucket.id}/promoted"])
}
