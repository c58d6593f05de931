locals {
  backups = var.backup_bucket == null ? 0 : 1

  # What the placeholders in the bucket's policy stand for.
  principals = {
    DRIFTLESS_ROLE_ARN    = concat([aws_iam_role.pod["driftless"].arn], aws_iam_role.restore[*].arn)
    AUTH_SERVERS_ROLE_ARN = [aws_iam_role.pod["auth_servers"].arn]
  }
}

resource "aws_s3_bucket" "backup" {
  count    = local.backups
  provider = aws.backup

  region              = var.backup_bucket.region
  bucket              = var.backup_bucket.name
  object_lock_enabled = true

  lifecycle {
    precondition {
      condition     = coalesce(var.backup_bucket.owner, local.account) == data.aws_caller_identity.backup.account_id
      error_message = "`backup_profile` and `expected_bucket_owner` in the backup's URI must name the same account."
    }
  }
}

resource "aws_s3_bucket_object_lock_configuration" "backup" {
  count    = local.backups
  provider = aws.backup

  region = var.backup_bucket.region
  bucket = aws_s3_bucket.backup[0].id

  rule {
    default_retention {
      mode = "COMPLIANCE"
      days = var.backup_retention_days
    }
  }
}

resource "aws_s3_bucket_public_access_block" "backup" {
  count    = local.backups
  provider = aws.backup

  region                  = var.backup_bucket.region
  bucket                  = aws_s3_bucket.backup[0].id
  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}

resource "aws_s3_bucket_policy" "backup" {
  count    = can(var.policies.backup_bucket) ? 1 : 0
  provider = aws.backup

  region = var.backup_bucket.region
  bucket = aws_s3_bucket.backup[0].id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      for statement in var.policies.backup_bucket.Statement :
      merge(statement, { Principal = { AWS = local.principals[statement.Principal.AWS] } })
    ]
  })
}
